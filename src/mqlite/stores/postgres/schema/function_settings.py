"""Keeps what an administrator has set on mqlite's functions with ALTER FUNCTION.

CREATE OR REPLACE keeps a function's owner and grants, but resets SECURITY DEFINER and every SET
clause. So a caller reads those before it replaces a function, and restores them afterwards, in the
same transaction.
"""

from __future__ import annotations

from typing import Final

from psycopg import errors
from psycopg.sql import SQL, Composable, Identifier, Literal

from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.stores.postgres.connections import Connection

_SELECT_SETTINGS: Final = """
    SELECT oid::regprocedure::text, prosecdef, coalesce(proconfig, '{}') FROM pg_proc
     WHERE pronamespace = to_regnamespace($1) AND starts_with(proname, 'mqlite_')
"""
_DEFINER: Final = "SECURITY DEFINER"
_LISTS_OF_NAMES: Final = (
    "search_path",
    "temp_tablespaces",
    "local_preload_libraries",
    "session_preload_libraries",
)
"""The settings for which SET takes each name separately. It would take a whole list for one name."""
_NAME_IN_LIST: Final = lazy_regex(r'"((?:[^"]|"")*)"|([^,\s]+)')
_REFUSALS: Final = (
    errors.InsufficientPrivilege,
    errors.InvalidName,
    errors.InvalidParameterValue,
    errors.UndefinedObject,
)
"""The errors for a setting that the role may not set, or that the server no longer accepts."""

FunctionSettings = dict[str, dict[str, str]]
"""For each function's signature, the clauses of ALTER FUNCTION by the name of what they set."""


def read(connection: Connection, schema: str) -> FunctionSettings:
    found: FunctionSettings = {}
    for function, is_definer, entries in connection.execute(_SELECT_SETTINGS, (schema,)).fetchall():
        clauses = found[function] = {_DEFINER: _DEFINER} if is_definer else {}
        for entry in entries:
            name, _, value = entry.partition("=")
            clauses[name] = _set_clause(name, value).as_string(connection)
    return found


def restore(connection: Connection, schema: str, earlier: FunctionSettings) -> list[str]:
    """Sets again what the functions have lost since `read` returned `earlier`. An earlier value
    overrides that of a new definition. Returns a description of each setting that was refused."""
    refused = []
    for function, clauses in read(connection, schema).items():
        for name, clause in earlier.get(function, {}).items():
            if clauses.get(name) != clause:
                try:
                    with connection.transaction():
                        connection.execute(f"ALTER FUNCTION {function} {clause}")
                except _REFUSALS as error:
                    refused.append(
                        f"{name} on {function.partition('(')[0]} ({error.diag.message_primary})"
                    )
    return refused


def _set_clause(name: str, value: str) -> Composable:
    values = _split_names(value) if name in _LISTS_OF_NAMES else [value]
    return SQL("SET {} TO {}").format(
        Identifier(*name.split(".")), SQL(", ").join(map(Literal, values))
    )


def _split_names(value: str) -> list[str]:
    """Reads the list as the server does, which folds only the ASCII letters of an unquoted name.
    SET has no syntax for an empty list, so that becomes one empty name, which matches nothing."""
    names = [
        bare.encode().lower().decode() or quoted.replace('""', '"')
        for quoted, bare in _NAME_IN_LIST.findall(value)
    ]
    return names or [""]
