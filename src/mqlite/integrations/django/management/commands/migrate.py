"""`manage.py migrate`, whose `--check` also covers mqlite's tables and queues.

Django sends no signal during `--check`, and a Django migration could not notice a new name in
QUEUES.
"""

from __future__ import annotations

import sys
from typing import Any

from django.db import connections

from mqlite.integrations.django.backend import backends_stored_in
from mqlite.integrations.django.management.overriding import replaced_command


class Command(replaced_command("migrate")):  # type: ignore[misc]  # Django has no types
    def handle(self, *args: Any, **options: Any) -> Any:
        output = super().handle(*args, **options)
        if options.get("check_unapplied") and options.get("app_label") is None:
            for backend in backends_stored_in(connections[options["database"]]):
                if backend._needs_migration():
                    self.stderr.write(
                        f"mqlite's tables or queues for TASKS[{backend.alias!r}] are missing or "
                        "out of date."
                    )
                    sys.exit(1)
        return output
