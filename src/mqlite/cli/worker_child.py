"""The entry point of a child process of `mqlite worker`.

The `SupervisorLink` is the connection to the supervisor, and `link.launch` holds the settings that the
supervisor sent. The child loads the application, opens a handle on its database or broker, and
runs the jobs that the supervisor assigns.
"""

from __future__ import annotations

import asyncio
import faulthandler
import io
import os
import sys
from contextlib import suppress

import msgspec

from mqlite.cli import EXIT_FAILED, streams
from mqlite.cli.streams import CommandError
from mqlite.cli.worker_app import (
    StoreAddress,
    WorkerArguments,
    describe_error,
    load_application,
    open_handle,
    set_up_logging,
)
from mqlite.errors import MqliteError, Unavailable
from mqlite.queue import AsyncMQ
from mqlite.receiver import reconciler
from mqlite.receiver.frontend.workers import Workers
from mqlite.requests import base
from mqlite.supervisor import protocol
from mqlite.supervisor.child import Child
from mqlite.supervisor.processes import resident_memory_bytes
from mqlite.supervisor.supervisor_link import SupervisorLink


def main() -> None:
    link = SupervisorLink()
    arguments = msgspec.convert(link.launch.arguments, WorkerArguments)
    _prepare_process(arguments)
    try:
        _serve(link, arguments)
    except Unavailable as error:
        link.send(protocol.Failed(str(error), error.reason))
    except (CommandError, MqliteError) as error:
        link.send(protocol.Failed(str(error)))
    except Exception as error:
        link.send(protocol.Failed(f"cannot start the worker: {describe_error(error)}"))
    else:
        return
    sys.exit(EXIT_FAILED)


def _prepare_process(arguments: WorkerArguments) -> None:
    sys.argv[:] = arguments.argv
    streams.reopen_closed_streams()
    # Without line buffering, a crash would lose what earlier jobs printed.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    with suppress(RuntimeError, OSError, ValueError):  # Standard error may be unavailable.
        faulthandler.enable()
    if arguments.spawn:
        import multiprocessing

        # Change only the default start method. Calling `set_start_method` here would make the
        # application's own call fail.
        default = multiprocessing.context._default_context
        default._default_context = multiprocessing.get_context("spawn")  # type: ignore[attr-defined]


def _serve(link: SupervisorLink, arguments: WorkerArguments) -> None:
    # A child that joins a running worker must not overwrite the stored schedules, because a newer
    # release of the application may have written them.
    reconciler.set_suspended(link.launch.joins)
    application = load_application(arguments)
    set_up_logging(arguments)
    workers, mq = application.workers, open_handle(application, arguments)
    if (memory_limit := link.launch.max_memory) and (
        memory_used := resident_memory_bytes(os.getpid())
    ) >= memory_limit:
        raise CommandError(
            f"--max-memory-per-child is {memory_limit >> 20} MiB, but a process needs {memory_used >> 20} MiB before"
            " its first job"
        )
    # Only an embedded handle has a `core`; a broker's client runs no maintenance anyway.
    if core := getattr(mq, "core", None):
        core.store.delegate_maintenance()  # The supervisor runs the maintenance.
    child = Child(
        link, workers, StoreAddress.from_handle(mq, ambient=application.open_handle is None)
    )
    if isinstance(mq, AsyncMQ):
        asyncio.run(_serve_async(child, workers, mq))
        return
    with mq:
        # `establish` yields the requests that create the application's queues and schedules, and
        # `base.run_requests` executes them.
        base.run_requests(mq, workers.establish(mq))
        child.serve(mq)


async def _serve_async(child: Child, workers: Workers, mq: AsyncMQ) -> None:
    async with mq:
        await base.run_requests_async(mq, workers.establish(mq))
        await child.serve_async(mq)
