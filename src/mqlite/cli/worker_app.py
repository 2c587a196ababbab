"""Loads the application that `mqlite worker` runs, and opens its queue."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final, NamedTuple, cast

import msgspec

import mqlite
from mqlite.cli.connect import open_embedded
from mqlite.cli.streams import CommandError
from mqlite.durations import to_ms
from mqlite.queue import MQ, AsyncMQ
from mqlite.receiver.frontend.workers import Workers
from mqlite.receiver.options import RunOptions, read_pool
from mqlite.runtime.safe_logging import LineHandler

_OURS: Final = os.path.dirname(mqlite.__file__)
CLEAR_LINE: Final = "\r\x1b[K"
_DURATIONS: Final = ("dlq_max_age", "retain_runs", "timeout", "connect_timeout", "retry_for")


class WorkerArguments(msgspec.Struct):
    """What the command line says; children get it from the supervisor. `live`: the supervisor shows a line
    of counters on the terminal."""

    app: str
    queues: list[str]
    concurrency: int | None
    max_running: int | None
    strict_order: bool
    weights: dict[str, int]
    timeouts: dict[str, float]
    level: str
    live: bool
    spawn: bool
    endpoint: str
    token: str
    argv: list[str]
    tracebacks: bool = True


class Application(NamedTuple):
    """`open` is None where the flags and the environment say which queue to use."""

    workers: Workers
    open: Callable[[], MQ | AsyncMQ] | None


def load(arguments: WorkerArguments) -> Application:
    """What `module:name` stands for, with the flags applied. Raises CommandError, InvalidArgument."""
    found = _find(arguments.app)
    concurrency, max_running = arguments.concurrency, arguments.max_running
    if isinstance(found, Workers):
        application = Application(found, None)
    elif isinstance(found, MQ | AsyncMQ):
        application = Application(found.workers, lambda: found)
    elif hasattr(type(found), "_worker_setup"):
        application = Application(*found._worker_setup(arguments.endpoint, arguments.token))
        max_running = max_running or concurrency
        concurrency = concurrency or max_running
    else:
        raise CommandError(
            f"{arguments.app} is of type {type(found).__name__}; it must be mqlite.Workers,"
            " mqlite.App, or a queue with workers"
        )
    workers = application.workers
    if not list(workers):
        raise CommandError(f"{arguments.app} declares no workers")
    changed: RunOptions = {"concurrency": concurrency} if concurrency else {}
    if not arguments.tracebacks:
        changed["tracebacks"] = False
    workers.limit(arguments.queues, **changed | cast(RunOptions, arguments.timeouts))
    workers.pool = read_pool(
        max_running or workers.pool.max_running or None,
        arguments.strict_order or workers.pool.strict_order,
    )
    _weigh(workers, arguments)
    return application


def _weigh(workers: Workers, arguments: WorkerArguments) -> None:
    by_queue = {worker.queue: worker for worker in workers}
    for queue, weight in arguments.weights.items():
        if queue not in by_queue:
            raise CommandError(f"--weight names queue {queue!r}, which this worker does not run")
        by_queue[queue].options = {**by_queue[queue].options, "weight": weight}
    if (arguments.weights or arguments.strict_order) and not workers.pool.max_running:
        raise CommandError("--weight and --strict-order require --max-running")


def _find(app: str) -> Any:
    """Modules are looked for in the current directory first."""
    module, colon, name = app.partition(":")
    if not (module and colon and name):
        raise CommandError(f"give the workers as <module:name>, such as tasks:workers, not {app!r}")
    sys.path.insert(0, os.getcwd())
    try:
        found: Any = import_module(module)
    except (Exception, SystemExit) as error:
        raise CommandError(f"cannot import {module}: {reason(error)}") from None
    try:
        for part in name.split("."):
            found = getattr(found, part)
    except AttributeError:
        raise CommandError(f"{module} has no {name!r}") from None
    return found


def reason(error: BaseException) -> str:
    """The failure and the innermost place that is not ours, in one line."""
    trace, place = error.__traceback__, ""
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        if not file.startswith(("<", _OURS)) and "importlib" not in file:
            place = f" ({os.path.basename(file)}, line {trace.tb_lineno})"
        trace = trace.tb_next
    return f"{type(error).__name__}: {error}{place}"


def open_queue(application: Application, arguments: WorkerArguments) -> MQ | AsyncMQ:
    """The handle for handlers, to be closed by the caller. It is async if they need an event loop."""
    if application.open is not None:
        mq = application.open()
    elif arguments.endpoint:
        mq = mqlite.connect(arguments.endpoint, token=arguments.token)
    else:
        mq = open_embedded()
    own = mq.__dict__.get("workers") is application.workers
    if own or isinstance(mq, AsyncMQ) or not application.workers.needs_loop:
        return mq
    if isinstance(mq, mqlite.Client):
        target = mq._target
        return mqlite.AsyncClient(target.base_url, token=target.token, **target.options)
    assert isinstance(mq, mqlite.Embedded)
    return mqlite.AsyncEmbedded(mq.opened)


class StoreAddress(msgspec.Struct):
    """How the supervisor opens the application's queue. Without a `location` it cannot do so from a
    description; if the queue is not `shared`, no other process can use it at all."""

    location: str = ""
    token: str | None = None
    options: dict[str, Any] = {}
    shared: bool = True

    @classmethod
    def of(cls, mq: MQ | AsyncMQ) -> StoreAddress:
        target, opened = getattr(mq, "_target", None), getattr(mq, "opened", None)
        if target is None and (opened is None or opened.database is None):
            return cls(shared=False)
        source: Any = target or opened
        options = {name: value for name, value in source.options.items() if value is not None}
        if "clock" in options or options.get("share") is False:
            return cls(shared=False)
        if "ssl_context" in options:
            return cls()
        options.pop("logger", None)
        for name in options.keys() & _DURATIONS:
            options[name] = to_ms(options[name], name) / 1000
        if target is not None:
            return cls(target.base_url, target.token, options)
        return cls(os.fspath(source.database), None, options)

    def open(self) -> MQ:
        if self.token is None:
            return mqlite.open(self.location, **self.options)
        return mqlite.connect(self.location, token=self.token, **self.options)


def log_to_stderr(arguments: WorkerArguments) -> None:
    """Unless the application has set up logging."""
    handler = LineHandler(CLEAR_LINE if arguments.live else "")
    logging.basicConfig(level=arguments.level.upper(), handlers=[handler])
