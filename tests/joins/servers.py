"""The ways in which callers hold a transaction on PostgreSQL; those of async callers as if they were
sync, so that a test is written once."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from typing import Any

import asyncpg
import psycopg
import sqlalchemy
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

import mqlite
from mqlite.stores.postgres.location import parse_location
from support import postgres

from .modes import Alchemy, AsyncAlchemy, Caller, Django, Mode, OnLoop, django_database


def database() -> str:
    """The URL of a schema of its own, which is also where unqualified names are looked for."""
    url = postgres.fresh_schema()
    # On the command line of a process a user before the host would look like a secret.
    url = url.replace("//postgres:@", "//") + "&user=postgres"
    return f"{url}&options=-csearch_path%3D{parse_location(url).schema}"


def arguments(url: str, driver: str = "psycopg") -> dict[str, Any]:
    """What the driver's `connect` takes to come to the database of a URL."""
    found: dict[str, Any] = dict(parse_location(url).parameters)
    if driver == "asyncpg":
        found["database"] = found.pop("dbname")
        found["server_settings"] = {"search_path": found.pop("options").partition("=")[2]}
    return found


class OnServer(Caller):
    """A caller whose outbox has to be told the schema."""

    def __init__(self, url: str) -> None:
        self.schema = parse_location(url).schema

    def outbox(self) -> Any:
        return mqlite.outbox(self.handle, schema=self.schema)


class Psycopg(OnServer):
    """It commits and rolls back by hand, unless in autocommit mode."""

    def __init__(self, url: str, resources: ExitStack, *, autocommit: bool) -> None:
        super().__init__(url)
        connection = psycopg.connect(**arguments(url), autocommit=autocommit)
        self.handle = resources.enter_context(closing(connection))

    def execute(self, sql: str) -> list[Any]:
        cursor = self.handle.execute(sql)
        return cursor.fetchall() if cursor.description else []

    @contextmanager
    def transaction(self) -> Iterator[None]:
        if self.handle.autocommit:
            with self.nested():
                yield
            return
        try:
            yield
        except BaseException:
            self.handle.rollback()
            raise
        self.handle.commit()

    def nested(self) -> AbstractContextManager[object]:
        manager: AbstractContextManager[object] = self.handle.transaction()
        return manager


class OnServersLoop(OnLoop, OnServer):
    def __init__(self, url: str, resources: ExitStack) -> None:
        OnServer.__init__(self, url)
        OnLoop.__init__(self, resources)


class AsyncPsycopg(OnServersLoop):
    def __init__(self, url: str, resources: ExitStack) -> None:
        super().__init__(url, resources)
        connecting = psycopg.AsyncConnection.connect(**arguments(url), autocommit=True)
        self.handle = self.wait(connecting)
        resources.callback(lambda: self.wait(self.handle.close()))

    def execute(self, sql: str) -> list[Any]:
        cursor = self.wait(self.handle.execute(sql))
        return self.wait(cursor.fetchall()) if cursor.description else []  # type: ignore[no-any-return]

    def transaction(self) -> AbstractContextManager[object]:
        return self.entered(self.handle.transaction())

    nested = transaction


class Asyncpg(OnServersLoop):
    def __init__(self, url: str, resources: ExitStack) -> None:
        super().__init__(url, resources)
        self.handle = self.wait(asyncpg.connect(**arguments(url, "asyncpg")))
        resources.callback(lambda: self.wait(self.handle.close()))

    def execute(self, sql: str) -> list[Any]:
        return [tuple(row) for row in self.wait(self.handle.fetch(sql))]

    def transaction(self) -> AbstractContextManager[object]:
        return self.entered(self.handle.transaction())

    nested = transaction


class ServerAsyncAlchemy(AsyncAlchemy, OnServer):
    def __init__(self, url: str, resources: ExitStack, *, driver: str) -> None:
        OnServer.__init__(self, url)
        engine = create_async_engine(f"postgresql+{driver}://", connect_args=arguments(url, driver))
        AsyncAlchemy.__init__(self, engine, resources)


class ServerAlchemy(Alchemy, OnServer):
    def __init__(self, url: str, resources: ExitStack, *, session: bool) -> None:
        OnServer.__init__(self, url)
        engine = sqlalchemy.create_engine("postgresql+psycopg://", connect_args=arguments(url))
        resources.callback(engine.dispose)
        self.handle = resources.enter_context(orm.Session(engine) if session else engine.connect())


class ServerDjango(Django, OnServer):
    def __init__(self, url: str, resources: ExitStack) -> None:
        OnServer.__init__(self, url)
        where = arguments(url)
        settings = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": where.pop("dbname"),
            "OPTIONS": where,
        }
        Django.__init__(self, django_database(settings, resources))


MODES = (
    Mode("psycopg", partial(Psycopg, autocommit=False), server=True),
    Mode("psycopg-async", AsyncPsycopg, server=True),
    Mode("sqlalchemy-psycopg", partial(ServerAlchemy, session=True), server=True),
    Mode("sqlalchemy-asyncpg", partial(ServerAsyncAlchemy, driver="asyncpg"), server=True),
    Mode("django-psycopg", ServerDjango, server=True),
)
RARE = (
    Mode("psycopg-autocommit", partial(Psycopg, autocommit=True), server=True),
    Mode("asyncpg", Asyncpg, server=True),
    Mode("sqlalchemy-psycopg-connection", partial(ServerAlchemy, session=False), server=True),
    Mode("sqlalchemy-psycopg-async", partial(ServerAsyncAlchemy, driver="psycopg"), server=True),
)
"""Made of the same parts as the others: they are tried once."""
