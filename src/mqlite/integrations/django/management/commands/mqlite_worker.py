"""`manage.py mqlite_worker`: `mqlite worker` for the tasks of a project."""

from __future__ import annotations

import os
import sys
from argparse import ArgumentParser
from collections.abc import Iterator
from typing import Any, Final

import click
from django.conf import settings
from django.core.management.base import BaseCommand, CommandError

from mqlite import cli
from mqlite.cli.parsing.parameters import Flag
from mqlite.cli.worker.command import worker
from mqlite.integrations.django import test_workers
from mqlite.integrations.django.backend import all_backends

_CHOSEN_BY_SETTINGS: Final = ("app", "db", "endpoint", "token")
_OPTIONS: Final = {
    each.opts[0].removeprefix("--").replace("-", "_"): each
    for each in worker.params
    if isinstance(each, click.Option) and each.name not in _CHOSEN_BY_SETTINGS
}
"""The options of `mqlite worker`, by the names that argparse gives them."""


class Command(BaseCommand):  # type: ignore[misc]  # Django has no types
    help = "Run tasks until SIGINT, SIGTERM or SIGHUP."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="its alias in TASKS")
        for option in _OPTIONS.values():
            action = "store_true" if isinstance(option, Flag) else "append"
            parser.add_argument(*option.opts, action=action, help=option.help)

    def handle(self, *, backend: str, **options: Any) -> None:
        for each in all_backends():
            if each.alias == backend and (reason := test_workers.refusal(each.config.database)):
                raise CommandError(reason)
        is_testing = test_workers.is_testing()
        if is_testing:
            _refuse_child_processes(options)
        # A child process loads the settings module again. So it sees neither the test databases nor
        # settings that were made with `settings.configure`.
        options["in_process"] |= is_testing or not settings.SETTINGS_MODULE
        if options["reload"]:
            # The restarted process does not run manage.py, so it needs our import path.
            os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
        own_arguments = sys.argv[1:]
        # --reload restarts the command in sys.argv.
        sys.argv[1:] = ["worker", f"mqlite.integrations.django.workers:{backend}", *_flags(options)]
        try:
            exit_code = cli.main()
        finally:
            sys.argv[1:] = own_arguments
        # A signal ends the whole program, but a caller that asked to empty the queues continues.
        if exit_code or not options["until_empty"]:
            sys.exit(exit_code)


def _flags(options: dict[str, Any]) -> Iterator[str]:
    for name, option in _OPTIONS.items():
        value = options[name]
        if isinstance(option, Flag):
            if value:
                yield option.opts[0]
        elif value is not None:
            # `call_command` passes its keyword arguments on without parsing them.
            values = value if isinstance(value, list | tuple | set) else [value]
            yield from (f"{option.opts[0]}={each}" for each in values)


def _refuse_child_processes(options: dict[str, Any]) -> None:
    prefixes = ("--reload", "--processes", "--max-jobs-per-child", "--max-memory-per-child")
    for flag in _flags(options):
        if flag.startswith(prefixes) and flag != "--processes=1":
            raise CommandError(
                f"{flag} cannot be used in a test, because a child process would open the real"
                " database; leave it out"
            )
