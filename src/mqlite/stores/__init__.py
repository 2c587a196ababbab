"""Who runs the engine's operations: one package per kind of store, what they share, and the doors to
them. Which store it is, nobody else needs to know."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any, Final, TypeGuard

from mqlite.errors import InvalidArgument
from mqlite.links import install_hint
from mqlite.texts import unwrapped

if TYPE_CHECKING:
    from mqlite.clock import Clock
    from mqlite.stores.store import AsyncJoinedTransaction, JoinedTransaction, Store

_SERVER_URL: Final = re.compile(r"(postgres(?:ql)?)(\+\w+)?://|(libsql|https?)://", re.IGNORECASE)
_UNEXPANDED: Final = r"\$\{[^}]*\}|[:/=]\$[A-Z_][A-Z0-9_]*(?:[:@&]|$)"


def open_store(
    database: str | os.PathLike[str],
    *,
    clock: Clock | None = None,
    synchronous: str = "NORMAL",
    logger: logging.Logger | None = None,
    share: bool = False,
) -> Store:
    """The store for a database, which is a path, `file:` URI, `:memory:`, or a URL of PostgreSQL or of
    libSQL, with its schema up to date. With a `clock` no background thread runs. Raises InvalidArgument,
    DatabaseLocked, SchemaMismatch, and Unavailable."""
    if on_libsql(database):
        from mqlite.stores.libsql.store import LibsqlStore

        return LibsqlStore(
            normalized(database), clock=clock, synchronous=synchronous, logger=logger
        )
    if on_server(database):
        with packages_of_postgres():
            from mqlite.stores.postgres.store import PostgresStore

        return PostgresStore(
            normalized(database), clock=clock, synchronous=synchronous, logger=logger
        )
    from mqlite.stores.sqlite import SqliteStore

    return SqliteStore(database, clock=clock, synchronous=synchronous, logger=logger, share=share)


@contextmanager
def packages_of_postgres() -> Iterator[None]:
    """Raises InvalidArgument where what is imported in the block needs packages that are not there."""
    try:
        yield
    except ImportError as error:
        raise InvalidArgument(
            f"PostgreSQL needs the postgres extra: {install_hint('postgres')} ({error})"
        ) from None


def on_server(database: str | os.PathLike[str]) -> TypeGuard[str]:
    """Whether a database is one of PostgreSQL or a remote one of libSQL, and no file."""
    return _scheme(database) is not None


def on_libsql(database: str | os.PathLike[str]) -> TypeGuard[str]:
    """Whether a database is a remote one of libSQL."""
    scheme = _scheme(database)
    return scheme is not None and bool(scheme[3])


def _scheme(database: str | os.PathLike[str]) -> re.Match[str] | None:
    return _SERVER_URL.match(unwrapped(database)) if isinstance(database, str) else None


def normalized(database: str) -> str:
    """A server's URL as its store reads it: without whitespace, quotes or SQLAlchemy's driver name.
    The name of a file is unchanged. Raises InvalidArgument, which repeats nothing of the URL."""
    scheme = _scheme(database)
    if scheme is None:
        return database
    rest = scheme.string[scheme.end() :]
    if re.search(_UNEXPANDED, f"/{rest}"):
        raise InvalidArgument(
            "the database URL has a variable that was not expanded; a literal $ is written %24"
        )
    if scheme[2] == "+asyncpg":
        rest = re.sub(r"(?<=[?&])ssl=(?!true)", "sslmode=", rest)
    return f"{(scheme[1] or scheme[3]).lower()}://{rest}"


def examine(database: str) -> list[str]:
    """What is wrong with a database that others may have open; changes nothing. Raises
    InvalidArgument, SchemaMismatch, Unavailable."""
    if on_server(database):
        with closing(open_store(database)) as store:
            return store.examine()
    from mqlite.stores.sqlite import examination
    from mqlite.stores.sqlite.location import parse_location

    return examination.examine(parse_location(database))


def packages_of(connection: object) -> set[str]:
    """The packages that the class of a caller's connection, and those it is made of, come from."""
    return {kind.__module__.partition(".")[0] for kind in type(connection).__mro__}


def is_async(connection: object) -> bool:
    """Whether the methods of a caller's connection are awaited."""
    kind = type(connection)
    return (
        hasattr(kind, "__aenter__")
        or kind.__module__.startswith("sqlalchemy.ext.asyncio")  # `async_scoped_session` has none
        or "asyncpg" in packages_of(connection)
    )


def on_postgres(connection: Any) -> bool:
    """Whether a connection, of whatever library, or an engine is to PostgreSQL."""
    packages = packages_of(connection)
    if "sqlalchemy" in packages:
        engine = connection.get_bind() if hasattr(connection, "get_bind") else connection
        return getattr(getattr(engine, "dialect", None), "name", "") == "postgresql"
    if "django" in packages:
        return getattr(connection, "vendor", "") == "postgresql"
    return not packages.isdisjoint(("psycopg", "psycopg2", "asyncpg"))


def join(connection: Any, clock: Clock, schema: str) -> JoinedTransaction | AsyncJoinedTransaction:
    """The transaction that the caller has open on the database of a queue, which need not be
    open in this process; `schema` is where it is on PostgreSQL. Raises InvalidArgument, DatabaseLocked,
    SchemaMismatch, Unavailable."""
    if on_postgres(connection):
        from mqlite.stores.postgres import joined as postgres_joined

        return postgres_joined.join(connection, clock, schema)
    from mqlite.stores.sqlite import joined

    return joined.join(connection, clock)


def configure(connection: Any) -> None:
    """Prepare connections to live beside a queue on the same file; once per connection, or once per
    SQLAlchemy engine.

    Takes a SQLAlchemy `Engine`, sync or async, for all of its connections; a `sqlite3.Connection`, or
    one of aiosqlite; Django's connection, in a `connection_created` receiver. Transactions then begin
    with the first statement that writes, or the first send, and take the lock for writing at once:
    who only reads holds up nobody, and who has read can still write. The connection waits at least
    5 s for the lock, and leaves checkpoints of the log to the queue. One to PostgreSQL needs nothing
    of this, and is left as it is.
    """
    if not on_postgres(connection):
        from mqlite.stores.sqlite import preparing

        preparing.configure(connection)
