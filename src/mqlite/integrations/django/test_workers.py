"""Keeps a worker that a test starts away from the project's real database.

A test runner switches to its test databases only in its own memory. Any process that the test
starts loads the real settings again.
"""

from __future__ import annotations

import os
import sys
from typing import Final

from django.db import connections

from mqlite.integrations.django.database import is_in_test_case, sqlite_path_of

_VARIABLE: Final = "_MQLITE_DJANGO_REAL_DATABASES"
"""Lists the real databases, one on each line, for the processes that a test starts."""
_real_databases: Final[dict[str, str]] = {}
_aliases_under_test: Final[set[str]] = set()


def note_real_database(alias: str) -> None:
    """Call this at startup, before a test runner changes the settings."""
    _real_databases.setdefault(alias, _identity(alias))


def note_test_database(alias: str) -> None:
    _aliases_under_test.add(alias)
    # Settings that are made for tests may give NAME and the TEST NAME the same value.
    for each, identity in [*_real_databases.items()]:
        if identity == _identity(alias):
            del _real_databases[each]
    os.environ[_VARIABLE] = "\n".join(_real_databases.values())


def forget_test_database(alias: str) -> None:
    _aliases_under_test.discard(alias)
    if not _aliases_under_test:
        os.environ.pop(_VARIABLE, None)


def is_testing() -> bool:
    # Django's runner and pytest-django both call `setup_test_environment`, which saves this data.
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return bool(_aliases_under_test) or hasattr(state, "saved_data")


def refusal(alias: str) -> str:
    """Returns why no worker may start on this database now, or an empty string."""
    if alias not in connections:
        return ""
    real = _real_databases.values() if is_testing() else os.environ.get(_VARIABLE, "").split("\n")
    if _identity(alias) in real:
        return (
            "a test has started this worker, which would run the tasks of the real database; use"
            f" call_command('mqlite_worker') in a TransactionTestCase whose databases has {alias!r}"
        )
    if is_in_test_case(connections[alias]):
        return (
            "a worker cannot share the transaction of a TestCase; use mqlite.testing.work, or a"
            " TransactionTestCase"
        )
    return ""


def _identity(alias: str) -> str:
    settings = connections[alias].settings_dict
    if connections[alias].vendor == "sqlite":
        return ascii(os.path.realpath(sqlite_path_of(settings)))
    return ascii([settings[key] for key in ("HOST", "PORT", "NAME")])
