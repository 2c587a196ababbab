"""`manage.py inspectdb`, which leaves out mqlite's tables unless they are named."""

from __future__ import annotations

from typing import Any

from mqlite.integrations.django.management.overriding import replaced_command


class Command(replaced_command("inspectdb")):  # type: ignore[misc]  # Django has no types
    def handle(self, *args: Any, **options: Any) -> Any:
        if not options.get("table"):
            options.setdefault("table_name_filter", lambda name: not name.startswith("mqlite_"))
        return super().handle(*args, **options)
