"""Applies the option `schema` of `mqlite.open` and of `App`, so that both reach the same queue."""

from __future__ import annotations

import os
from typing import Final

from mqlite.stores.factory import explain_missing_postgres_extra
from mqlite.stores.urls import is_libsql_url, is_server_url, normalize_server_url, schema_in_url

DEFAULT_SCHEMA: Final = "public"


class UnnamedSchema(str):
    """The default schema of a caller that has named none, and so may have forgotten its own."""


UNNAMED_SCHEMA: Final = UnnamedSchema(DEFAULT_SCHEMA)


def add_schema(database: str | os.PathLike[str], schema: str) -> str | os.PathLike[str]:
    """Adds the schema to a PostgreSQL URL that names none, and returns any other database unchanged.
    Raises InvalidArgument, Unavailable."""
    if not is_server_url(database) or is_libsql_url(database) or schema_in_url(database):
        return database
    with explain_missing_postgres_extra():
        from mqlite.stores.postgres.earlier_schema import with_schema

    return with_schema(normalize_server_url(database), schema)


def ignored_schema_warning(database: str | os.PathLike[str], schema: str, noun: str) -> str:
    """Returns a warning if `add_schema` ignores a schema other than the default, and otherwise "".
    `noun` names the database in that warning."""
    if schema == DEFAULT_SCHEMA:
        return ""
    if not is_server_url(database) or is_libsql_url(database):
        return f"schema has no effect, because {noun} is not PostgreSQL"
    if schema_in_url(database) not in ("", schema):
        return "schema has no effect, because the URL names another schema"
    return ""
