"""`mqlite worker`: runs an application's handlers (the functions that process its messages) in
supervised child processes.

This process is the *supervisor*. It normally does not import the application. Instead it starts a
first child, whose `hello` message lists the application's queues and says how to open its database
(a `StoreAddress`). If only one process can use that database, the handlers run in this process.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import shutil
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, Final

import click
import msgspec

import mqlite
from mqlite.cli import main, streams
from mqlite.cli.command import (
    AnyCaseOf,
    Integer,
    OneOf,
    check_one_location,
    flag,
    option,
    positional,
    session_command,
)
from mqlite.cli.connect import CommandContext
from mqlite.cli.streams import CommandError
from mqlite.cli.worker_app import (
    CLEAR_LINE,
    StoreAddress,
    WorkerArguments,
    create_stderr_handler,
    list_mqlite_loggers,
    load_application,
    open_handle,
    read_broker_variables,
    set_up_logging,
)
from mqlite.durations import to_ms
from mqlite.errors import MqliteError
from mqlite.queue import MQ, AsyncMQ
from mqlite.receiver.frontend.workers import Workers
from mqlite.receiver.logins import is_login_refusal
from mqlite.receiver.options import DEFAULT_DRAIN_TIMEOUT_S, MAX_CONCURRENCY, MAX_WEIGHT
from mqlite.runtime.quoting import escape_to_one_line
from mqlite.stores.urls import is_server_url
from mqlite.supervisor.children import ChildHandle, ChildOptions
from mqlite.supervisor.log_relay import LogRelay
from mqlite.supervisor.monitor import ChildConfigurationChanged
from mqlite.supervisor.supervise import Supervisor, start_child, stop_unused_child

_REDRAW_S: Final = 0.5
_MAX_LOGGED_HANDLERS: Final = 20
_SIZE: Final = re.compile(r"(\d+(?:\.\d+)?) ?(?:([kmg])i?b?)?", re.IGNORECASE)
LOG_LEVELS: Final = ("debug", "info", "warning", "error")
_log: Final = logging.getLogger(__name__)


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
    "--concurrency",
    type=Integer(1, MAX_CONCURRENCY),
    help="concurrent tasks per process; for mqlite.Workers, per queue",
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
@flag("--no-tracebacks", help="do not store tracebacks (or MQLITE_TRACEBACKS=off)")
@flag("--in-process", help="run handlers in this process, unsupervised, as for a debugger")
@option("--log-level", type=AnyCaseOf(*LOG_LEVELS), default="info", help=", ".join(LOG_LEVELS))
@option("--log-format", type=OneOf("text", "json"), default="text", help="text or json")
@flag("--reload", help="restart when a Python file changes; needs the reload extra")
def worker(session: CommandContext, module: str | None, app: str | None, **flags: Any) -> None:
    context = click.get_current_context()
    if module and app:
        raise CommandError("give the application either as the argument or as --app")
    if not (app := module or app):
        raise worker.usage_error(context, "got 0 arguments")
    check_one_location(db=flags["db"], endpoint=context.params["endpoint"] or None)
    if flags["reload"]:
        return _run_with_reload()
    arguments = _worker_arguments(session, app, flags)
    options = ChildOptions(
        "mqlite.cli.worker_child",
        arguments,
        os.environ.copy(),
        flags["max_jobs_per_child"] or 0,
        _parse_size(flags["max_memory_per_child"]),
    )
    processes = flags["processes"]
    # The object that ran the handlers (a `Workers` runs them in this process), and whether they
    # all finished in time. It is None as long as the handlers have not run.
    outcome: tuple[Workers | Supervisor, bool] | None = None
    # An application in `__main__` runs in this process, because a child could not import it.
    if not (flags["in_process"] or app.startswith("__main__:")):
        with _relayed_logging(arguments) as relay:
            outcome = _supervise(options, processes, relay)
    if outcome is None:
        if (processes or 1) > 1 or options.max_jobs or options.max_memory_bytes:
            raise CommandError(
                "--processes and --max-*-per-child need child processes, and there are none with"
                " --in-process, or on a queue that only one process can open"
            )
        outcome = _run_in_process(arguments)
    runner, finished_in_time = outcome
    _print_counts(session, runner)
    if not finished_in_time:
        # The error does not promise a retry, because there may be none: a job with a single
        # attempt fails, and during a database outage nothing is requeued.
        raise CommandError("some handlers did not finish in time")


def _worker_arguments(session: CommandContext, app: str, flags: dict[str, Any]) -> WorkerArguments:
    durations = {name: flags[name] for name in ("grace", "drain_timeout") if flags[name]}
    all_flags = click.get_current_context().params
    return WorkerArguments(
        app=app,
        queues=[*flags["queues"]],
        concurrency=flags["concurrency"],
        max_running=flags["max_running"],
        strict_order=bool(flags["strict_order"]),
        weights=dict(map(_parse_weight, flags["weights"])),
        timeouts={name: _parse_seconds(name, text) for name, text in durations.items()},
        level=flags["log_level"] or "info",
        live=sys.stderr.isatty() and flags["log_format"] != "json",
        spawn=bool(flags["processes"]),
        endpoint=session.broker_address.endpoint,
        token=session.broker_address.token,
        target_flags=(all_flags["endpoint"], all_flags["token"]),
        target_variables=read_broker_variables(),
        argv=sys.argv,
        tracebacks=not flags["no_tracebacks"],
        json_log=flags["log_format"] == "json",
        database=_absolute(flags["db"] or ""),
    )


def _absolute(database: str) -> str:
    """Makes a file's path absolute, because importing the application may change the working
    directory."""
    if not database or is_server_url(database):
        return database
    from mqlite.stores.sqlite.location import resolve_in_directory

    return os.fspath(resolve_in_directory(database, os.getcwd()))


def _parse_seconds(name: str, text: str) -> float:
    is_bare_number = text.replace(".", "", 1).isdecimal()
    return to_ms(float(text) if is_bare_number else text, f"--{name.replace('_', '-')}") / 1000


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
    match = _SIZE.fullmatch(text.strip())
    unit_bytes = {"k": 1024, "m": 1024**2, "g": 1024**3}
    size = int(float(match[1]) * unit_bytes[(match[2] or "m").lower()]) if match else 0
    if not 0 < size < 2**62:
        raise CommandError(f"--max-memory-per-child must be a size such as 500MB, got {text!r}")
    return size


@contextmanager
def _relayed_logging(arguments: WorkerArguments) -> Iterator[LogRelay]:
    """Relays the supervisor's log records to a child process, which has the application's logging
    configuration.

    If this process already has log handlers, as under Django's `manage.py`, they are used instead.
    """
    root, relay = logging.root, LogRelay(create_stderr_handler(arguments))
    level = root.level
    if any(logger.handlers for logger in (root, *list_mqlite_loggers())):
        set_up_logging(arguments)
        yield relay
        return
    root.addHandler(relay)
    root.setLevel(arguments.level.upper())
    try:
        yield relay
    finally:
        root.removeHandler(relay)
        root.setLevel(level)
        relay.close()


def _supervise(
    options: ChildOptions, processes: int | None, relay: LogRelay
) -> tuple[Supervisor, bool] | None:
    """Runs the supervisor, and returns it together with whether all handlers finished in time.
    Returns None if the application's database cannot be shared with child processes."""
    arguments, supervisor = options.arguments, Supervisor(options, processes, relay)
    # The address and error of the last refused login. An address includes the credentials, so if
    # a new child reports the same address, another try would fail too.
    last_refusal: tuple[StoreAddress, MqliteError] | None = None
    while True:
        # The first child normally writes the application's schedules to the database, and `worker_is_running`
        # tells it not to. A restart that only reads new credentials must not write them, because
        # it could overwrite the schedules of a newer release of the application.
        child = start_child(options, relay, worker_is_running=last_refusal is not None)
        assert child.hello is not None
        address = msgspec.convert(child.hello.store, StoreAddress)
        if not address.shared:  # Only one process can use the database.
            stop_unused_child(child)
            return None
        if last_refusal is not None and last_refusal[0] == address:
            stop_unused_child(child)
            raise last_refusal[1]
        # If the address has no path or URL, this process must import the application to open the
        # database. That also loads its logging configuration, so the relay is no longer needed.
        if not address.location:
            logging.root.removeHandler(relay)
        try:
            with (
                _open_for_supervisor(address, arguments, child) as mq,
                _live_counters(supervisor, arguments) as draw_counters,
            ):
                queues = child.hello.queues
                handlers = [(q.queue, q.name, q.settings["concurrency"]) for q in queues]
                _log_start(mq, handlers, child.hello.pool.max_running)
                return supervisor, supervisor.run(
                    mq, child, partial(address.try_adopt_credentials, mq), draw_counters
                )
        # A later child's handlers, options or database differ from the first child's, as happens
        # after a deployment.
        except ChildConfigurationChanged as change:
            last_refusal = None
            _log.warning("the application now %s; starting again", change)
        except MqliteError as error:
            if not is_login_refusal(error):
                raise
            last_refusal = address, error
            _log.warning("%s; starting again to read new credentials", error)


@contextmanager
def _open_for_supervisor(
    address: StoreAddress, arguments: WorkerArguments, child: ChildHandle
) -> Iterator[MQ]:
    """Opens the database or broker that `child` uses, for the supervisor's own requests. Ends
    `child`, if it is still running, when the block ends or if opening fails."""
    try:
        opening: AbstractContextManager[MQ]
        if address.location:
            opening = address.open_handle()
        else:
            application = load_application(arguments)
            set_up_logging(arguments)
            opening = open_handle(application, arguments).blocking()
        with opening as mq:
            if isinstance(mq, mqlite.Embedded):
                # `prefer_for_maintenance=True` gives this process priority for running the database's maintenance.
                mq.core.store.start(prefer_for_maintenance=True)
            yield mq
    finally:
        if child.process.poll() is None:
            stop_unused_child(child)


def _run_in_process(arguments: WorkerArguments) -> tuple[Workers, bool]:
    """Runs the handlers in this process. Returns the `Workers`, and whether all handlers finished
    in time."""
    application = load_application(arguments)
    set_up_logging(arguments)
    workers, mq = application.workers, open_handle(application, arguments)
    _log.info("running handlers in this process, without a supervisor")
    declared = [(w.queue, getattr(w, "__qualname__", "a handler"), w.options) for w in workers]
    handlers = [(queue, name, settings.get("concurrency", 1)) for queue, name, settings in declared]
    _log_start(mq, handlers, workers.pool.max_running)

    async def run(mq: AsyncMQ) -> bool:
        async with mq:
            return await workers.run_here_async(mq, handle_signals=True, wait_for_queues=True)

    with (
        _live_counters(workers, arguments) as draw_counters,
        _redrawing_in_background(draw_counters),
    ):
        if isinstance(mq, AsyncMQ):
            return workers, asyncio.run(run(mq))
        with mq:
            return workers, workers.run_here(mq, handle_signals=True, wait_for_queues=True)


def _run_with_reload() -> None:
    """Runs the same command in a subprocess, and restarts it whenever a Python file changes."""
    try:
        from watchfiles import PythonFilter, run_process
    except ImportError:
        raise CommandError("--reload needs the reload extra: pip install watchfiles") from None
    words = sys.argv[1:]
    # The subprocess must not reload too. The last occurrence of a flag wins, so add
    # `--reload=false` after all other flags: before a bare `--`, or else at the end.
    words.insert([*words, "--"].index("--"), "--reload=false")
    run_process(
        ".",
        target=_run_again,
        args=(words,),
        watch_filter=PythonFilter(),
        callback=lambda changes: streams.print_note(
            f"{len(changes)} files have changed: restarting"
        ),
        sigint_timeout=DEFAULT_DRAIN_TIMEOUT_S,
    )


def _run_again(words: list[str]) -> None:
    sys.argv[1:] = words
    sys.exit(main())


def _log_start(mq: MQ | AsyncMQ, handlers: list[tuple[str, str, int]], max_running: int) -> None:
    """Logs what the worker will run. Each item of `handlers` is a queue, the name of its handler,
    and its concurrency. `max_running` is the limit over all queues, or 0 for none."""
    total_note = (
        f" ({max_running} in total, over all queues)" if max_running and handlers[1:] else ""
    )
    for position, handler in enumerate(handlers):
        level = logging.INFO if position < _MAX_LOGGED_HANDLERS else logging.DEBUG
        _log.log(level, "working on %s: %s, concurrency %d%s", *handler, total_note)
    # Log the location, which reveals a worker that uses the wrong database because MQLITE_DB was
    # not set.
    if opened := getattr(mq, "opened", None):
        _log.info("the database is %s", opened.location)


@contextmanager
def _live_counters(
    runner: Workers | Supervisor, arguments: WorkerArguments
) -> Iterator[Callable[[], float] | None]:
    """Yields a function that draws a line of counters below the log and returns the seconds until
    the next redraw. Yields None if standard error is not a terminal, or the log is JSON."""

    def draw() -> float:
        line = _counters_line(runner)[: shutil.get_terminal_size().columns - 1]
        print(CLEAR_LINE + line, end="", file=sys.stderr, flush=True)
        return _REDRAW_S

    try:
        yield draw if arguments.live else None
    finally:
        if arguments.live:
            print(CLEAR_LINE, end="", file=sys.stderr, flush=True)


@contextmanager
def _redrawing_in_background(draw: Callable[[], float] | None) -> Iterator[None]:
    """Calls `draw` repeatedly in a thread during the block. `draw` returns the seconds to wait
    before the next call."""

    def repeat() -> None:
        while draw is not None and not ended.wait(draw()):
            pass

    ended, thread = threading.Event(), threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def _counters_line(runner: Workers | Supervisor) -> str:
    running = runner.running
    parts = []
    for queue, counts in runner.counts.items():
        texts = [f"{running[queue]} running", f"{counts.completed} completed"]
        others = msgspec.structs.asdict(counts)
        del others["completed"]
        texts += [f"{number} {name}" for name, number in others.items() if number]
        parts.append(f"{queue}: {', '.join(texts)}")
    return escape_to_one_line("  |  ".join(parts))


def _print_counts(session: CommandContext, runner: Workers | Supervisor) -> None:
    """Prints each queue's final counts."""
    counts_by_queue = {
        queue: msgspec.structs.asdict(counts) for queue, counts in runner.counts.items()
    }
    if session.out.is_json:
        session.out.print_json(counts_by_queue)
        return
    for queue, counts in counts_by_queue.items():
        texts = " ".join(f"{name}={number}" for name, number in counts.items() if number)
        session.out.print_line(f"{queue}: {texts or 'nothing to do'}")
