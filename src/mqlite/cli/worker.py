"""`mqlite worker`: runs the handlers that a module declares."""

from __future__ import annotations

import asyncio
import logging
import os
import shlex
import shutil
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any, Final

import msgspec

import mqlite
from mqlite.cli import FAILED, OK, streams
from mqlite.cli.command import Integer, OneOf, flag, option, positional, store_command
from mqlite.cli.connect import Session
from mqlite.cli.processes import Tally, obey, report, supervise, supervised
from mqlite.cli.streams import CommandError
from mqlite.queue import MQ, AsyncMQ
from mqlite.receiver.options import DEFAULT_DRAIN, MAX_CONCURRENCY, RunOptions
from mqlite.receiver.workers import Workers
from mqlite.runtime.quoting import in_one_line
from mqlite.runtime.safe_logging import SafeFormatter

_EVERY: Final = 0.5
_OURS: Final = os.path.dirname(mqlite.__file__)
LEVELS: Final = ("debug", "info", "warning", "error")
_FORM: Final = "%(asctime)s %(levelname)s %(message)s"


@store_command("worker", help="Run the workers that a module declares until it is stopped.")
@positional("app", "<module:name>")
@option("--queue", "queues", multiple=True, metavar="queue", help="only this; may be repeated")
@option("--concurrency", type=Integer(1, MAX_CONCURRENCY), help="concurrent handlers per queue")
@option("--processes", type=Integer(1, 1000), help="number of worker processes")
@option("--log-level", type=OneOf(*LEVELS), default="info", help=", ".join(LEVELS))
@flag("--reload", help="restart when a Python file changes; needs the reload extra")
def worker(
    session: Session,
    app: str,
    queues: tuple[str, ...],
    concurrency: int | None,
    processes: int | None,
    log_level: str | None,
    reload: bool | None,
) -> None:
    if reload:
        return _reloading()
    level = log_level or "info"
    if processes and not supervised():
        _log_to(logging.StreamHandler(sys.stderr), level)
        tally, well = supervise(processes)
        _tell(session, tally)
        sys.exit(OK if well else FAILED)  # they have said why
    found = load(app)
    workers = found if isinstance(found, Workers) else found.workers
    if not list(workers):
        raise CommandError(f"{app} declares no workers")
    changed: RunOptions = {"concurrency": concurrency} if concurrency else {}
    workers.limit(queues, **changed)
    if supervised():
        obey(workers)
    with _shown(workers, level):
        try:
            if isinstance(found, Workers):
                finished = _run_opened(session, found)
            else:
                finished = _run_own(found)
        except mqlite.NotFound as error:
            raise CommandError(f"{error}; 'mqlite create-queue' makes a queue") from None
    tally = {queue: msgspec.structs.asdict(counts) for queue, counts in workers.counts.items()}
    if supervised():
        report(tally)
    else:
        _tell(session, tally)
    if not finished:
        raise CommandError("some handlers did not finish in time; their messages were handed back")


def load(app: str) -> Workers | MQ | AsyncMQ:
    """What `module:name` stands for: `Workers`, or a queue with workers of its own. Modules are
    looked for in the current directory first. Raises CommandError."""
    module, colon, name = app.partition(":")
    if not (module and colon and name):
        raise CommandError(f"give the workers as <module:name>, such as tasks:workers, not {app!r}")
    sys.path.insert(0, os.getcwd())
    try:
        found: Any = import_module(module)
    except (Exception, SystemExit) as error:
        raise CommandError(f"cannot import {module}: {_reason(error)}") from None
    try:
        for part in name.split("."):
            found = getattr(found, part)
    except AttributeError:
        raise CommandError(f"{module} has no {name!r}") from None
    if not isinstance(found, Workers | MQ | AsyncMQ):
        kind = type(found).__name__
        raise CommandError(
            f"{app} is of type {kind}; it must be mqlite.Workers, or a queue with workers"
        )
    return found


def _reason(error: BaseException) -> str:
    """The failure and the innermost place that is not ours, in one line."""
    trace, place = error.__traceback__, ""
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        if not file.startswith(("<", _OURS)) and "importlib" not in file:
            place = f" ({os.path.basename(file)}, line {trace.tb_lineno})"
        trace = trace.tb_next
    return f"{type(error).__name__}: {error}{place}"


def _reloading() -> None:
    """Run the same command in a process of its own, again after each change."""
    try:
        from watchfiles import PythonFilter, run_process
    except ImportError:
        raise CommandError("--reload needs the reload extra: pip install watchfiles") from None
    words = sys.argv[1:]
    words.insert([*words, "--"].index("--"), "--reload=false")  # the last occurrence wins
    run_process(
        ".",
        target=shlex.join([sys.executable, "-m", "mqlite", *words]),
        target_type="command",
        watch_filter=PythonFilter(),
        callback=lambda changes: streams.note(f"{len(changes)} files have changed: starting anew"),
        sigint_timeout=DEFAULT_DRAIN,
    )


def _run_opened(session: Session, workers: Workers) -> bool:
    """Over the database or the broker of the environment and the flags."""
    if not workers.needs_loop:
        with session.connect() as mq:
            _log_database(mq)
            return workers.run(mq)

    async def main() -> bool:
        async with await session.connect_async() as mq:
            _log_database(mq)
            return await workers.run_async(mq, handle_signals=True)

    return asyncio.run(main())


def _log_database(mq: MQ | AsyncMQ) -> None:
    """A worker whose MQLITE_DB was forgotten looks at another database than its senders."""
    if opened := getattr(mq, "opened", None):
        logging.getLogger(__name__).info("the database is %s", opened.location)


def _run_own(mq: MQ | AsyncMQ) -> bool:
    """Over the queue that the module has opened; closes it."""
    if isinstance(mq, AsyncMQ):
        return asyncio.run(_run_own_async(mq))
    with mq:
        return mq.run_workers()


async def _run_own_async(mq: AsyncMQ) -> bool:
    async with mq:
        return await mq.run_workers(handle_signals=True)


class _Screen(logging.Handler):
    """Log lines above one line of live counters."""

    def __init__(self, workers: Workers) -> None:
        super().__init__()
        self._workers = workers
        self._ended = threading.Event()

    def emit(self, record: logging.LogRecord) -> None:
        streams.styled(f"\r\x1b[K{self.format(record)}")

    def run(self) -> None:
        while not self._ended.wait(_EVERY):
            line = _line(self._workers)[: shutil.get_terminal_size().columns - 1]
            self.acquire()
            try:
                print(f"\r\x1b[K{line}", end="", file=sys.stderr, flush=True)
            finally:
                self.release()

    def end(self) -> None:
        self._ended.set()


def _log_to(handler: logging.Handler, level: str) -> None:
    handler.setFormatter(SafeFormatter(_FORM))
    logging.basicConfig(level=level.upper(), handlers=[handler])


@contextmanager
def _shown(workers: Workers, level: str) -> Iterator[None]:
    """Tell on standard error what happens: live on a terminal, else in log lines."""
    live = _Screen(workers) if sys.stderr.isatty() and not supervised() else None
    _log_to(live or logging.StreamHandler(sys.stderr), level)
    for each in workers:
        name = getattr(each, "__qualname__", "a handler")
        most = each.options.get("concurrency", 1)
        logging.getLogger(__name__).info("working on %s: %s, %d at once", each.queue, name, most)
    if live is None:
        yield
        return
    thread = threading.Thread(target=live.run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        live.end()
        thread.join()
        print("\r\x1b[K", end="", file=sys.stderr, flush=True)


def _line(workers: Workers) -> str:
    running = workers.running
    parts = []
    for queue, counts in workers.counts.items():
        told = [f"{running[queue]} running", f"{counts.completed} completed"]
        others = msgspec.structs.asdict(counts)
        del others["completed"]
        told += [f"{number} {name}" for name, number in others.items() if number]
        parts.append(f"{queue}: {', '.join(told)}")
    return in_one_line("  |  ".join(parts))


def _tell(session: Session, tally: Tally) -> None:
    """Print what became of messages."""
    if session.out.json:
        session.out.document(tally)
        return
    for queue, counts in tally.items():
        told = " ".join(f"{name}={number}" for name, number in counts.items() if number)
        session.out.line(f"{queue}: {told or 'nothing to do'}")
