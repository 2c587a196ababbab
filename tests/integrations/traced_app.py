"""An application whose SQL is traced: `python -m integrations.traced_app TRACER DATABASE`.

It sends through every kind of connection, then leaves a worker idle, and prints its findings as JSON.
Spans stay in memory. The tracer "datadog" needs ddtrace, which is no test dependency; "proxy" wraps
psycopg connections in the same way.
"""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
import sys
from contextlib import closing

import psycopg
import wrapt

spans = []


def opentelemetry():
    from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor
    from opentelemetry.instrumentation.sqlite3 import SQLite3Instrumentor
    from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

    class Recorder(SpanProcessor):
        def on_end(self, span):
            spans.append(str(dict(span.attributes)))

    provider = TracerProvider()
    provider.add_span_processor(Recorder())
    for instrumentor in (SQLite3Instrumentor(), PsycopgInstrumentor()):
        instrumentor.instrument(tracer_provider=provider)


def datadog():
    for switch in ("INSTRUMENTATION_TELEMETRY", "REMOTE_CONFIGURATION", "CRASHTRACKING"):
        os.environ[f"DD_{switch}_ENABLED"] = "false"
    assert os.environ["DD_TRACE_AGENT_URL"], "set it to a mock agent"
    import ddtrace
    from ddtrace.trace import TraceFilter, tracer

    class Recorder(TraceFilter):
        def process_trace(self, trace):
            spans.extend(span.resource for span in trace)

    tracer.configure(trace_processors=[Recorder()])
    ddtrace.patch(sqlite3=True, psycopg=True, asyncpg=True)


def proxy():
    class Traced(wrapt.ObjectProxy):
        def cursor(self, *args, **kwargs):
            spans.append("cursor")
            return self.__wrapped__.cursor(*args, **kwargs)

    async def connect_async(connect, _, args, kwargs):
        return Traced(await connect(*args, **kwargs))

    for owner in (psycopg, psycopg.Connection):
        wrapt.wrap_function_wrapper(owner, "connect", lambda call, _, a, k: Traced(call(*a, **k)))
    wrapt.wrap_function_wrapper(psycopg.AsyncConnection, "connect", connect_async)


{"opentelemetry": opentelemetry, "datadog": datadog, "proxy": proxy}[sys.argv[1]]()

import aiosqlite  # noqa: E402
import django.conf  # noqa: E402
import django.db  # noqa: E402
import sqlalchemy  # noqa: E402
from sqlalchemy import orm  # noqa: E402
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine  # noqa: E402

import mqlite  # noqa: E402

DATABASE = sys.argv[2]
ON_FILE = "://" not in DATABASE
SERVER, _, SCHEMA = DATABASE.partition("&schema=")
SCHEMA = SCHEMA or "public"
app = mqlite.App(DATABASE)
mq = mqlite.open(DATABASE)


@app.task(name="nothing")
def nothing():
    pass


def send(connection):
    mq.join(connection).send("q", "join")
    mqlite.outbox(connection, schema=SCHEMA).send("q", "outbox")
    nothing.using(on=connection).enqueue()


async def send_async(connection):
    await mq.join(connection).send("q", "join")
    await mqlite.outbox(connection, schema=SCHEMA).send("q", "outbox")
    await nothing.using(on=connection).aenqueue()


def url(driver):
    return f"sqlite+{driver}:///{DATABASE}" if ON_FILE else f"postgresql+psycopg:{SERVER[11:]}"


def with_driver():
    with closing(sqlite3.connect(DATABASE) if ON_FILE else psycopg.connect(SERVER)) as connection:
        mqlite.configure(connection)
        for end in (connection.rollback, connection.commit):
            connection.cursor().execute("SELECT 'own'")
            send(connection)
            end()


def with_sqlalchemy():
    engine = sqlalchemy.create_engine(url("pysqlite"))
    mqlite.configure(engine)
    with orm.Session(engine) as session:
        for end in (session.rollback, session.commit):
            for _ in session.execute(sqlalchemy.text("SELECT 1").execution_options(yield_per=1)):
                send(session)
            end()
    engine.dispose()


def with_django():
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": DATABASE}
    if not ON_FILE:
        options = psycopg.conninfo.conninfo_to_dict(SERVER)
        name = options.pop("dbname")
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": name, "OPTIONS": options}
    backend = "mqlite.integrations.django.backend.MqliteBackend"
    django.conf.settings.configure(
        DATABASES={"default": database},
        INSTALLED_APPS=["mqlite.integrations.django"],
        TASKS={"default": {"BACKEND": backend, "OPTIONS": {"SCHEMA": SCHEMA}}},
    )
    django.setup()
    for rollback in (True, False):
        with django.db.transaction.atomic(), django.db.connection.cursor() as cursor:
            cursor.execute("SELECT 1")
            assert cursor.fetchall() == [(1,)]
            send(django.db.connection)
            django.db.transaction.set_rollback(rollback)
    django.db.connection.close()


async def with_async_driver():
    connect = aiosqlite.connect(DATABASE) if ON_FILE else psycopg.AsyncConnection.connect(SERVER)
    connection = await connect
    try:
        mqlite.configure(connection)
        for end in (connection.rollback, connection.commit):
            await send_async(connection)
            await end()
    finally:
        await connection.close()


async def with_async_sqlalchemy():
    engine = create_async_engine(url("aiosqlite"))
    mqlite.configure(engine)
    try:
        async with AsyncSession(engine) as session:
            for end in (session.rollback, session.commit):
                await send_async(session)
                await end()
    finally:
        await engine.dispose()


with mq:
    mq.create_queue("q")
    mq.create_queue("idle")
    sent = {}
    for way in (
        with_driver,
        with_sqlalchemy,
        with_django,
        with_async_driver,
        with_async_sqlalchemy,
    ):
        if running := way():
            asyncio.run(running)
        sent[way.__name__] = [len(mq.receive(queue, max_messages=9)) for queue in ("q", "default")]
    own = len(spans)
    with mqlite.open(DATABASE) as worker:
        worker.receive("idle", wait=0.3)
        worker.maintain()
    app.close()
print(json.dumps({"sent": sent, "own spans": own, "idle spans": spans[own:]}))
