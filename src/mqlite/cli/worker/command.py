"""`mqlite worker`: runs an application's handlers, the functions that process its messages.

This module parses the options and chooses where the handlers run. They run in supervised child
processes, unless `--in-process` is given or a child could not load the application or share its
database.
"""

from __future__ import annotations

import os
import re
import sys
from typing import Any, Final

import click

from mqlite.cli.command import check_one_location, session_command
from mqlite.cli.connect import CommandSession
from mqlite.cli.parsing.parameter_types import CaseInsensitiveOneOf, Integer, OneOf
from mqlite.cli.parsing.parameters import flag, option, positional
from mqlite.cli.streams import CommandError, is_terminal
from mqlite.cli.worker.arguments import WorkerArguments, read_broker_variables
from mqlite.cli.worker.counters import print_final_counts
from mqlite.cli.worker.log_setup import relay_logs_to_child
from mqlite.cli.worker.reload import run_with_reload
from mqlite.cli.worker.running import WorkerOutcome, run_in_process, run_supervised
from mqlite.durations import to_ms
from mqlite.receiver.options import MAX_CONCURRENCY, MAX_WEIGHT
from mqlite.receiver.undecodable import UndecodableMessages
from mqlite.stores.urls import is_server_url
from mqlite.supervisor.children import ChildOptions
from mqlite.supervisor.processes import WorkingDirectory

_SIZE_PATTERN: Final = re.compile(
    r"(?P<number>\d+(?:\.\d+)?) ?(?:(?P<unit>[kmg])i?b?)?", re.IGNORECASE
)
_BYTES_PER_UNIT: Final = {"k": 1024, "m": 1024**2, "g": 1024**3}
LOG_LEVELS: Final = ("debug", "info", "warning", "error")


@session_command(
    "worker",
    help="Run the tasks or handlers of a module until it is stopped.",
    add_location_options=False,
)
@positional("module", "<module[:name]>", required=False)
@option("--app", metavar="module:app", help="the same as the argument")
@option("--db", metavar="url", help="use this file or database URL instead of the application's")
@option(
    "--queue", "queues", multiple=True, metavar="queue", help="only this queue; may be repeated"
)
@option(
    "--exclude-queue",
    "excluded_queues",
    multiple=True,
    metavar="queue",
    help="all queues except this one; may be repeated",
)
@option(
    "--concurrency",
    type=Integer(1, MAX_CONCURRENCY),
    help="concurrent tasks per process; for mqlite.Workers and Django, per queue",
)
@option("--processes", type=Integer(1, 1000), help="number of child processes")
@option("--max-running", type=Integer(1, MAX_CONCURRENCY), help="concurrent handlers per process")
@flag("--strict-order", help="with an App or --max-running: take queues in the order of --queue")
@option(
    "--weight", "weights", multiple=True, metavar="queue=n", help="a queue's share of the slots"
)
@option(
    "--grace", metavar="duration", help="time for a job to stop after its timeout or cancellation"
)
@option("--drain-timeout", metavar="duration", help="time for jobs to finish at shutdown")
@option("--max-jobs-per-child", type=Integer(1, 2**53), help="replace a process after n jobs")
@option(
    "--max-memory-per-child", metavar="size", help="replace a process above this size, e.g. 500MB"
)
@flag("--until-empty", help="exit when nothing is running or due")
@flag("--no-tracebacks", help="do not store tracebacks or logs (or MQLITE_TRACEBACKS=off)")
@flag("--in-process", help="run handlers in this process, unsupervised, as for a debugger")
@option(
    "--log-level",
    type=CaseInsensitiveOneOf(*LOG_LEVELS),
    default="info",
    help=", ".join(LOG_LEVELS),
)
@option("--log-format", type=OneOf("text", "json"), default="text", help="text or json")
@flag("--reload", help="restart when a Python file changes; needs the reload extra")
def worker(
    session: CommandSession, module: str | None, app: str | None, **option_values: Any
) -> None:
    context = click.get_current_context()
    if module and app:
        raise CommandError("give the application either as the argument or as --app")
    app_spec = module or app
    if not app_spec:
        raise worker.usage_error(context, "got 0 arguments")
    check_one_location(db=option_values["db"], endpoint=context.params["endpoint"] or None)
    if option_values["queues"] and option_values["excluded_queues"]:
        raise CommandError("--exclude-queue cannot be combined with --queue")
    if option_values["reload"]:
        if option_values["until_empty"]:
            raise CommandError("--until-empty cannot be combined with --reload")
        if getattr(sys, "frozen", False):
            raise CommandError(
                "a bundled program cannot restart itself; use --in-process, without --reload"
            )
        return run_with_reload()
    arguments = _build_arguments(session, app_spec, option_values)
    child_options = ChildOptions(
        entry_module="mqlite.cli.worker_child",
        arguments=arguments,
        environment=os.environ.copy(),
        directory=WorkingDirectory(),
        undecodable=UndecodableMessages(),
        max_jobs=option_values["max_jobs_per_child"] or 0,
        max_memory_bytes=_parse_size(option_values["max_memory_per_child"]),
    )
    processes = option_values["processes"]
    # Check this early, because a terminal that has closed no longer looks like one.
    prints_to_terminal = is_terminal(sys.stdout)
    outcome: WorkerOutcome | None = None
    # An application in `__main__` runs in this process, because a child could not import it.
    if not (option_values["in_process"] or app_spec.startswith("__main__:")):
        # `sys.executable` would start another copy of the program.
        if getattr(sys, "frozen", False):
            raise CommandError("a bundled program cannot start child processes; add --in-process")
        with relay_logs_to_child(arguments) as relay:
            # This returns None if only one process can use the application's database.
            outcome = run_supervised(child_options, processes, relay)
    if outcome is None:
        if (processes or 1) > 1 or child_options.max_jobs or child_options.max_memory_bytes:
            raise CommandError(
                "--processes and --max-*-per-child need child processes, and there are none with"
                " --in-process, or on a queue that only one process can open"
            )
        outcome = run_in_process(arguments)
    print_final_counts(session, outcome.runner, to_terminal=prints_to_terminal)
    if not outcome.finished_in_time:
        # The error does not promise a retry, because there may be none: a job with a single
        # attempt fails, and during a database outage nothing is requeued.
        raise CommandError("some handlers did not finish in time")


def _build_arguments(
    session: CommandSession, app_spec: str, option_values: dict[str, Any]
) -> WorkerArguments:
    durations = {
        name: option_values[name] for name in ("grace", "drain_timeout") if option_values[name]
    }
    # `session_command` has consumed `--endpoint` and `--token`, but click still has their values.
    params = click.get_current_context().params
    return WorkerArguments(
        app_spec=app_spec,
        queues=[*option_values["queues"]],
        excluded_queues=[*option_values["excluded_queues"]],
        concurrency=option_values["concurrency"],
        max_running=option_values["max_running"],
        strict_order=bool(option_values["strict_order"]),
        weights=dict(map(_parse_weight, option_values["weights"])),
        timeouts={name: _parse_seconds(name, text) for name, text in durations.items()},
        log_level=option_values["log_level"] or "info",
        show_counters=is_terminal(sys.stderr) and option_values["log_format"] != "json",
        default_to_spawn=bool(option_values["processes"]),
        endpoint=session.broker_address.endpoint,
        token=session.broker_address.token,
        broker_options=(params["endpoint"], params["token"]),
        initial_broker_variables=read_broker_variables(),
        argv=sys.argv,
        tracebacks=not option_values["no_tracebacks"],
        json_log=option_values["log_format"] == "json",
        database=_with_absolute_path(option_values["db"] or ""),
        until_empty=bool(option_values["until_empty"]),
        logs_to_terminal=is_terminal(sys.stderr),
    )


def _with_absolute_path(database: str) -> str:
    """Makes a file's path absolute, because importing the application may change the working
    directory."""
    if not database or is_server_url(database):
        return database
    from mqlite.stores.sqlite.location import resolve_in_directory

    return os.fspath(resolve_in_directory(database, os.getcwd()))


def _parse_seconds(name: str, text: str) -> float:
    """Parses the value of the option `name`: a duration such as `30s`, or a number of seconds."""
    is_bare_number = text.replace(".", "", 1).isdecimal()
    option_label = f"--{name.replace('_', '-')}"
    return to_ms(float(text) if is_bare_number else text, option_label) / 1000


def _parse_weight(text: str) -> tuple[str, int]:
    queue, _, number = text.rpartition("=")
    if not (queue and number.isdecimal() and 1 <= int(number) <= MAX_WEIGHT):
        raise CommandError(f"--weight must be queue=n with n from 1 to {MAX_WEIGHT}, got {text!r}")
    return queue, int(number)


def _parse_size(text: str | None) -> int:
    """Parses a size into bytes. A bare number is in MiB, and MB means MiB, as in container
    limits."""
    if text is None:
        return 0
    size = 0
    if match := _SIZE_PATTERN.fullmatch(text.strip()):
        unit = (match["unit"] or "m").lower()
        size = int(float(match["number"]) * _BYTES_PER_UNIT[unit])
    if not 0 < size < 2**62:
        raise CommandError(f"--max-memory-per-child must be a size such as 500MB, got {text!r}")
    return size
