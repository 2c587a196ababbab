"""`manage.py mqlite_worker`: `mqlite worker` for the tasks of a project."""

from __future__ import annotations

import os
import sys
from argparse import ArgumentParser
from typing import Any, Final

from django.conf import settings
from django.core.management.base import BaseCommand

from mqlite import cli

_VALUE_OPTIONS: Final = {
    "--queue": "only this queue; may be repeated",
    "--concurrency": "concurrent tasks per queue and process",
    "--processes": "number of worker processes",
    "--max-running": "concurrent tasks per process, across all queues",
    "--weight": "queue=n: the queue's share of --max-running; may be repeated",
    "--grace": "time for a task to stop after its timeout or cancellation",
    "--drain-timeout": "time for running tasks to finish at shutdown",
    "--max-jobs-per-child": "replace a process after this many tasks",
    "--max-memory-per-child": "replace a process above this size, e.g. 500MB",
    "--log-level": "debug, info, warning or error",
    "--log-format": "text or json",
}
_SWITCHES: Final = {
    "--strict-order": "with --max-running: take queues in the order of --queue",
    "--in-process": "run tasks in this process, unsupervised, as for a debugger",
    "--reload": "restart when a file changes",
}


class Command(BaseCommand):  # type: ignore[misc]  # Django has no types
    help = "Run tasks until SIGINT or SIGTERM."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="its alias in TASKS")
        for flag, text in _SWITCHES.items():
            parser.add_argument(flag, action="store_true", help=text)
        for flag, text in _VALUE_OPTIONS.items():
            parser.add_argument(flag, action="append", default=[], help=text)

    def handle(self, *, backend: str, **options: Any) -> None:
        worker_arguments = ["worker", f"mqlite.integrations.django.workers:{backend}"]
        for flag in _VALUE_OPTIONS:
            worker_arguments += [f"{flag}={value}" for value in options[flag[2:].replace("-", "_")]]
        # A child process cannot load settings that were made with `settings.configure`.
        options["in_process"] |= not settings.SETTINGS_MODULE
        worker_arguments += [flag for flag in _SWITCHES if options[flag[2:].replace("-", "_")]]
        if options["reload"]:
            # The restarted process does not run manage.py, so it needs our import path.
            os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
        sys.argv[1:] = worker_arguments  # --reload restarts the command in sys.argv
        sys.exit(cli.main())
