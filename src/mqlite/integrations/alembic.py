"""Filters that keep Alembic's autogenerate from dropping mqlite's tables. In `env.py`:

context.configure(..., include_name=include_name)
"""

from __future__ import annotations

from typing import Any

__all__ = ["include_name", "include_object"]


def include_name(name: str | None, type_: str, parent_names: object) -> bool:
    """False for the tables whose names begin with `mqlite_`, in any schema. The prefix also covers
    the tables of a newer version."""
    return not (type_ == "table" and (name or "").startswith("mqlite_"))


def include_object(
    object: Any, name: str | None, type_: str, reflected: bool, compare_to: Any
) -> bool:
    """`include_name` for Alembic's other hook. It keeps a table that your models declare."""
    return not reflected or compare_to is not None or include_name(name, type_, {})
