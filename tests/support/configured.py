"""PostgreSQL databases as people configure them.

Any tests run on one of the profiles with:

    PYTHONPATH=tests python -m support.configured serializable tests/contract -k postgres -m ""

Tests that join a caller's transaction need READ COMMITTED, so two of the profiles refuse them.
"""

from __future__ import annotations

import os
import subprocess
import sys
from itertools import count

import psycopg
from psycopg import sql

from support import postgres

_UNUSUAL = {
    "search_path": "nowhere",
    "DateStyle": "German, DMY",
    "IntervalStyle": "iso_8601",
    "TimeZone": "Asia/Kathmandu",
    "bytea_output": "escape",
    "standard_conforming_strings": "off",
    "backslash_quote": "off",
    "escape_string_warning": "off",
    "transform_null_equals": "on",
    "quote_all_identifiers": "on",
    "extra_float_digits": "0",
    "client_encoding": "WIN1252",
    "client_min_messages": "error",
    "plan_cache_mode": "force_generic_plan",
    "statement_timeout": "30s",
    "lock_timeout": "20ms",
    "idle_in_transaction_session_timeout": "30s",
}
PROFILES = {
    "repeatable-read": {"default_transaction_isolation": "repeatable read", "published": True},
    "serializable": {"default_transaction_isolation": "serializable"},
    "unusual": _UNUSUAL,
    "sql-ascii": {"encoding": "SQL_ASCII", "default_transaction_isolation": "read uncommitted"},
}
_numbers = count(1)


def database(*, encoding="UTF8", published=False, **settings):
    """The URL of a new database with these defaults. A `published` one replicates all its tables."""
    name = f"configured_{os.getpid()}_{next(_numbers)}"
    url = f"{postgres.server()}&dbname={name}"
    with psycopg.connect(postgres.server(), autocommit=True) as control:
        control.execute(f"CREATE DATABASE {name} ENCODING {encoding} LOCALE 'C' TEMPLATE template0")
        if published:
            with psycopg.connect(url) as inside:
                inside.execute("CREATE PUBLICATION everything FOR ALL TABLES")
        for setting, value in settings.items():
            control.execute(f"ALTER DATABASE {name} SET {setting} = {sql.quote(value)}")
    return url


def run_tests(profile, *arguments, **options):
    """Run pytest with every PostgreSQL queue in a database of the profile."""
    environment = os.environ | {"MQLITE_TEST_SERVER": database(**PROFILES[profile])}
    command = [sys.executable, "-m", "pytest", *arguments]
    return subprocess.run(command, env=environment, **options)


if __name__ == "__main__":
    sys.exit(run_tests(*sys.argv[1:]).returncode)
