"""Applies the `schema` option of an app, or of `mqlite.open`, to a database URL.

Version 0.2.0 of mqlite ignored that option, and created its tables in the schema `public`. An app
that is upgraded from that version must keep using those tables, because they may hold waiting jobs.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Final

import psycopg

from mqlite.stores.postgres import failures
from mqlite.stores.postgres.connections import Connection, connect_first
from mqlite.stores.postgres.location import check_schema_name, parse_location
from mqlite.stores.postgres.schema.migrating import list_tables
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S

_LAST_OLD_MIGRATION: Final = 12
"""The last migration of version 0.2.0."""
_SELECT_APPLIED_MIGRATIONS: Final = "SELECT version, applied_at FROM public.mqlite_ledger"
"""Selects the applied migrations. `mqlite_ledger` has one row for each."""
_SELECT_ANY_PUBLIC_MESSAGE: Final = "SELECT 1 FROM public.mqlite_messages LIMIT 1"

_log: Final = logging.getLogger("mqlite")


def with_schema(url: str, schema: str) -> str:
    """Returns the URL with the `schema` parameter added.

    There is one exception. If an old version created its tables in `public`, and the requested
    schema has no tables, the URL is returned unchanged. Raises InvalidArgument, Unavailable.
    """
    check_schema_name(schema)
    public_location = parse_location(url)
    url_with_schema = f"{url}{'&' if _has_query(url) else '?'}schema={schema}"
    if schema == public_location.schema:
        return url_with_schema
    try:
        with connect_first(public_location, DEFAULT_LOCK_TIMEOUT_S) as connection:
            public_has_ledger = "mqlite_ledger" in list_tables(connection, public_location)
            if not (public_has_ledger and _created_by_old_version(connection)):
                return url_with_schema
            if not list_tables(connection, replace(public_location, schema=schema)):
                _log.warning(
                    "using the tables that an earlier version created in schema public, and not"
                    " schema %s; move them with `mqlite copy`, or put ?schema=%s in the URL to start"
                    " empty",
                    schema,
                    schema,
                )
                return url
            # Both schemas have tables. The requested one is used.
            if connection.execute(_SELECT_ANY_PUBLIC_MESSAGE).fetchall():
                _log.warning(
                    "using schema %s, but schema public also holds messages, which this app does not"
                    " run; put ?schema= in the URL to choose one",
                    schema,
                )
    except psycopg.errors.InsufficientPrivilege:
        pass  # if the app may not read the tables in `public`, they belong to another app
    except psycopg.Error as error:
        failures.raise_translated(error)
    return url_with_schema


def _has_query(url: str) -> bool:
    """Whether the URL has a query. A question mark in the password does not count."""
    rest = url.partition("://")[2]
    credentials, at, address = rest.partition("@")
    has_credentials = at and "/" not in credentials  # an "@" after a "/" is in the path or query
    return "?" in (address if has_credentials else rest)


def _created_by_old_version(connection: Connection) -> bool:
    """Whether version 0.2.0 or earlier created the tables in `public`.

    When mqlite creates its tables, it applies all the migrations that it knows, and records the
    same timestamp for each. Version 0.2.0 knew only migrations 1 to 12. So if that version created
    the tables, migration 13 is either missing or has a later timestamp than migration 1.
    """
    rows = connection.execute(_SELECT_APPLIED_MIGRATIONS).fetchall()
    time_by_migration: dict[int, object] = dict(rows)
    return time_by_migration.get(_LAST_OLD_MIGRATION + 1) != time_by_migration.get(1)
