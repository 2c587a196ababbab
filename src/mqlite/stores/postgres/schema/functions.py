"""Installs `mqlite_send`, a stored function that sends a message from SQL.

It serves triggers, and programs in any language. The function is not part of a migration: it is
replaced whenever its source in the database differs from this version's.
"""

from __future__ import annotations

import logging
from typing import Final, NamedTuple

import psycopg

from mqlite.errors import SchemaMismatch
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.notifications.channels import common_channel
from mqlite.stores.postgres.schema import function_settings
from mqlite.stores.postgres.schema.send_function_source import (
    CHANNEL_PLACEHOLDER,
    OPTIONAL_ARGUMENTS,
    SEND_BYTES_SOURCE,
    SEND_TEXT_SOURCE,
)
from mqlite.stores.postgres.statements import qualify_tables

_log: Final = logging.getLogger("mqlite")


class _SendOverload(NamedTuple):
    body_type: str
    """The SQL type of the message's body."""
    language: str
    source: str


_OVERLOADS: Final = (
    _SendOverload(body_type="bytea", language="plpgsql", source=SEND_BYTES_SOURCE),
    _SendOverload(body_type="text", language="sql", source=SEND_TEXT_SOURCE),
)
_SELECT_SOURCES: Final = """
    SELECT prosrc FROM pg_proc WHERE proname = 'mqlite_send' AND pronamespace = to_regnamespace($1)
"""


def _source_for_schema(schema: str, overload: _SendOverload) -> str:
    """Returns the source with the names of this schema's tables and notification channel."""
    qualified_source = qualify_tables(schema, overload.source)
    # Insert the channel last: it begins with mqlite_, and would be qualified like a table.
    return qualified_source.replace(CHANNEL_PLACEHOLDER, common_channel(schema))


def are_up_to_date(connection: Connection, schema: str) -> bool:
    """Whether all overloads exist and match this version's source."""
    rows = connection.execute(_SELECT_SOURCES, (schema,)).fetchall()
    installed_sources = {source for (source,) in rows}
    return installed_sources == {_source_for_schema(schema, overload) for overload in _OVERLOADS}


def install(connection: Connection, schema: str, *, is_required: bool) -> None:
    """Creates or replaces all overloads, with the settings that an administrator has given them.

    If this role cannot restore one of those, it leaves the installed overloads, and logs that. With
    `is_required`, which says that those no longer fit the tables, it raises SchemaMismatch instead.
    """
    earlier_settings = function_settings.read(connection, schema)
    with connection.transaction():
        _create_or_replace(connection, schema)
        if refused := function_settings.restore(connection, schema, earlier_settings):
            problem = (
                f"mqlite_send in the schema {schema} was not updated, because this role cannot set"
                f" {' or '.join(dict.fromkeys(refused))}: run `mqlite migrate` as a role that can,"
                " or reset the setting"
            )
            if is_required:
                raise SchemaMismatch(problem)
            _log.warning("%s", problem)
            raise psycopg.Rollback


def _create_or_replace(connection: Connection, schema: str) -> None:
    optional = ", ".join(
        f"{name} {declaration}" for name, declaration in OPTIONAL_ARGUMENTS.items()
    )
    for overload in _OVERLOADS:
        arguments = f"queue text, body {overload.body_type}, {optional}"
        source = _source_for_schema(schema, overload)
        connection.execute(
            f'CREATE OR REPLACE FUNCTION "{schema}".mqlite_send({arguments})'
            f" RETURNS bigint LANGUAGE {overload.language} AS $mqlite${source}$mqlite$"
        )
