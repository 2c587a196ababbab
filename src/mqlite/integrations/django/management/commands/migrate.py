"""`manage.py migrate`, whose `--check` also covers mqlite's tables and queues.

Django sends no signal during `--check`, and a Django migration could not notice a new name in QUEUES.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from django.apps import apps
from django.core.management import find_commands, load_command_class
from django.db import connections

from mqlite.integrations.django.backend import backends_in


def _replaced_command() -> Any:
    """The class that `migrate` would have without this app, which may be another app's."""
    for app in apps.get_app_configs():
        if app.label != "mqlite" and "migrate" in find_commands(
            os.path.join(app.path, "management")
        ):
            return type(load_command_class(app.name, "migrate"))
    return type(load_command_class("django.core", "migrate"))


class Command(_replaced_command()):  # type: ignore[misc]  # Django has no types
    def handle(self, *args: Any, **options: Any) -> Any:
        output = super().handle(*args, **options)
        if options.get("check_unapplied") and options.get("app_label") is None:
            for backend in backends_in(connections[options["database"]]):
                if backend._needs_migration():
                    self.stderr.write(
                        f"mqlite's tables or queues for TASKS[{backend.alias!r}] are missing or "
                        "out of date."
                    )
                    sys.exit(1)
        return output
