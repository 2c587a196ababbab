"""Implements `mqlite worker --reload`, for use during development."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
from collections.abc import Sized

from mqlite.cli import main, streams
from mqlite.cli.streams import CommandError
from mqlite.receiver.options import DEFAULT_DRAIN_TIMEOUT_S
from mqlite.runtime.hang_ups import call_on_hang_up


def run_with_reload() -> None:
    """Runs the same command in a subprocess, and restarts it whenever a Python file changes."""
    try:
        from watchfiles import PythonFilter, run_process
    except ImportError:
        raise CommandError("--reload needs the reload extra: pip install watchfiles") from None
    args = sys.argv[1:]
    # The subprocess must not reload too. The last occurrence of an option wins, so add
    # `--reload=false` after all other options: before a bare `--`, or else at the end.
    end_of_options = args.index("--") if "--" in args else len(args)
    args.insert(end_of_options, "--reload=false")
    call_on_hang_up(_pass_on_hang_up)
    run_process(
        ".",
        target=_run_in_subprocess,
        args=(args,),
        watch_filter=PythonFilter(),
        callback=_announce_restart,
        sigint_timeout=DEFAULT_DRAIN_TIMEOUT_S,
    )


def _announce_restart(changes: Sized) -> None:
    streams.print_note(f"{len(changes)} files have changed: restarting")
    # Starting a process flushes standard error, which would fail if the terminal has closed.
    streams.flush_or_discard_stderr()


def _pass_on_hang_up() -> None:
    """Waits for the worker's graceful stop, and then ends `run_process`. That function would kill
    a worker whose jobs take more than five seconds."""
    for worker in multiprocessing.active_children():
        if sys.platform != "win32" and worker.pid:
            os.kill(worker.pid, signal.SIGHUP)
            worker.join()
    raise KeyboardInterrupt


def _run_in_subprocess(args: list[str]) -> None:
    sys.argv[1:] = args
    sys.exit(main())
