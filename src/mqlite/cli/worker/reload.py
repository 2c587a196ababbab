"""Implements `mqlite worker --reload`, for use during development."""

from __future__ import annotations

import sys

from mqlite.cli import main, streams
from mqlite.cli.streams import CommandError
from mqlite.receiver.options import DEFAULT_DRAIN_TIMEOUT_S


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
    run_process(
        ".",
        target=_run_in_subprocess,
        args=(args,),
        watch_filter=PythonFilter(),
        callback=lambda changes: streams.print_note(
            f"{len(changes)} files have changed: restarting"
        ),
        sigint_timeout=DEFAULT_DRAIN_TIMEOUT_S,
    )


def _run_in_subprocess(args: list[str]) -> None:
    sys.argv[1:] = args
    sys.exit(main())
