"""Whatever SQLSTATE a server or pooler reports, mqlite raises its own errors, and workers continue."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any, Final

import asyncpg
import psycopg
import pytest

import mqlite
from mqlite.receiver.backoff import is_permanent
from mqlite.stores.postgres import store
from support import postgres
from support.patience import eventually, start
from support.relay import Relay

CODES: Final = [
    *sorted({f"{code[:2]}000" for code in psycopg.errors._sqlcodes if len(code) == 5} - {"00000"}),
    *("25P02", "40003", "ZZ999"),
]
"""One code of each class, two that mqlite treats specially, and one that a trigger has invented."""
FAIL_ONCE: Final = """
    CREATE SEQUENCE {0}.tries START 2;
    CREATE TABLE {0}.fault AS SELECT '' AS code;
    CREATE FUNCTION {0}.fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF nextval('{0}.tries') = 1 THEN RAISE USING ERRCODE = (SELECT code FROM {0}.fault); END IF;
        RETURN NULL;
    END $$;
    CREATE TRIGGER fail AFTER UPDATE OR DELETE ON {0}.mqlite_messages FOR EACH ROW EXECUTE FUNCTION {0}.fail()
"""


@pytest.fixture(scope="module")
def schema() -> str:
    return postgres.fresh_schema().rpartition("schema=")[2]


@pytest.fixture(scope="module")
def relay(schema: str) -> Iterator[Relay]:
    with Relay(f"{postgres.server()}&schema={schema}") as relay:
        yield relay


@pytest.fixture(scope="module")
def shared(relay: Relay) -> Iterator[Any]:
    with mqlite.open(relay.url, clock=mqlite.ManualClock()) as mq:
        yield mq


@pytest.fixture
def queue(shared: Any, request: pytest.FixtureRequest) -> str:
    name = request.node.originalname
    shared.create_queue(name)
    return name


@pytest.fixture
def admin() -> Iterator[Any]:
    with psycopg.connect(postgres.server(), autocommit=True) as connection:
        yield connection


def calls(mq: Any, queue: str) -> Iterator[tuple[str, Callable[[], object]]]:
    """A claim, a renewal and a settlement. Each changes a message."""
    mq.send_batch(queue, ["a", "b"])
    yield "claim", lambda: mq.receive(queue)
    [message] = mq.receive(queue)
    yield "renewal", lambda: mq.renew_batch(queue, [message])
    yield "settlement", message.complete


def error_of(call: Callable[[], object]) -> Exception | None:
    try:
        call()
    except mqlite.MqliteError as error:
        return error
    return None


def is_statement(request: bytes) -> bool:
    return request[:1] in b"PBQ"


def test_a_call_is_retried_whatever_error_ends_its_connection(shared, relay, queue) -> None:
    for number, code in enumerate(CODES):
        for _, call in calls(shared, queue):
            # A closed connection is lost, even if the error's severity does not say so.
            relay.disconnect_at(is_statement, code, ("FATAL", "ERROR")[number % 2])
            call()
            assert not relay.awaits_disconnect


def test_no_error_of_a_statement_ends_a_worker(shared, queue, admin, schema) -> None:
    admin.execute(FAIL_ONCE.format(schema))
    for code in CODES:
        for kind, call in calls(shared, queue):
            admin.execute(
                f"UPDATE {schema}.fault SET code = '{code}'; ALTER SEQUENCE {schema}.tries RESTART 1"
            )
            error = error_of(call)
            if kind == "settlement" and code[:2] in ("22", "54"):
                # The handler's result may be the cause, so a worker gives up only this settlement.
                assert isinstance(error, mqlite.InvalidArgument)
            else:
                assert error is None or not is_permanent(error), (kind, code)
            assert admin.execute(f"SELECT is_called FROM {schema}.tries").fetchone() == (True,)


@pytest.mark.parametrize("code", ["XX000", "22000"])
def test_a_lost_commit_has_an_unknown_outcome(shared, relay, queue, code) -> None:
    relay.disconnect_at(lambda request: b"INSERT INTO" in request, code)
    with pytest.raises(mqlite.OutcomeUnknown):
        shared.send(queue, "x")
    relay.disconnect_at(lambda request: b"COMMIT\0" in request, code)
    with pytest.raises(mqlite.OutcomeUnknown), shared.transaction() as tx:
        tx.send(queue, "x")


def test_only_the_applications_own_sql_raises_the_drivers_errors(shared, relay, queue) -> None:
    relay.disconnect_at(lambda request: b"SELECT 'own'" in request, "XX000")
    with pytest.raises(psycopg.errors.InternalError_), shared.transaction() as tx:
        tx.execute("SELECT 'own'")
    deferred = "CREATE TEMP TABLE own (id int UNIQUE INITIALLY DEFERRED)"
    with pytest.raises(psycopg.errors.UniqueViolation), shared.transaction() as tx:
        tx.execute(f"{deferred}; INSERT INTO own VALUES (1), (1)")
    relay.disconnect_at(lambda request: b"SAVEPOINT" in request, "22000")
    with pytest.raises(mqlite.Unavailable, match="cannot be reached"), shared.transaction() as tx:
        tx.send(queue, "x")


def test_a_joined_asyncpg_connection_that_ends_is_unavailable(shared, relay, queue, schema) -> None:
    async def send() -> None:
        connection = await asyncpg.connect(
            host="127.0.0.1", port=relay.port, user="postgres", ssl=False
        )
        await connection.execute("BEGIN")
        relay.disconnect_at(is_statement, "ZZ999")
        await mqlite.outbox(connection, schema=schema).send(queue, "x")

    with pytest.raises(mqlite.Unavailable):
        asyncio.run(send())


def test_a_constraint_that_refuses_a_message_is_no_outage(shared, queue, admin, schema) -> None:
    admin.execute(f"ALTER TABLE {schema}.mqlite_messages ADD CHECK (body <> 'refused')")
    with pytest.raises(mqlite.MqliteError, match="violates check constraint") as caught:
        shared.send(queue, "refused")
    # A batch is split after this error, and a buffer does not retry it.
    assert not isinstance(caught.value, mqlite.Unavailable)


def test_a_disconnect_during_a_migration_is_unavailable() -> None:
    with Relay(postgres.fresh_schema()) as relay:
        relay.disconnect_at(lambda request: b"CREATE TABLE" in request, "22000")
        with pytest.raises(mqlite.Unavailable, match="cannot be reached"):
            mqlite.open(relay.url)


def test_a_worker_runs_every_job_although_a_pooler_disconnects_it(relay, monkeypatch) -> None:
    # The relay recognizes a statement by its text, which a prepared statement does not repeat.
    monkeypatch.setattr(store, "probe_prepared_statements", lambda _: False)
    app = mqlite.App(relay.url)

    @app.task(name="double")
    def double(number: int) -> int:
        return 2 * number

    relay.disconnect_at(lambda request: b"LISTEN" in request, "XX000")
    worker = start(app.run, handle_signals=False)
    try:
        eventually(lambda: not relay.awaits_disconnect)
        # These texts occur in a claim and in a settlement.
        for number, text in enumerate([b"SET state = 'locked'", b"mqlite_receipts"]):
            relay.disconnect_at(lambda request, text=text: text in request, "XX000")
            assert double.enqueue(number).result(timeout=60) == 2 * number
            eventually(lambda: not relay.awaits_disconnect)
    finally:
        app.stop()
        worker.result()
        app.close()


@pytest.mark.parametrize(
    ("setting", "value", "name"),
    [
        ("crdb_version", "CockroachDB CCL v24.1.0", "CockroachDB"),
        ("server_version", "15.12-YB-2.25.2.0-b0", "YugabyteDB"),
    ],
)
def test_a_migration_that_fails_on_another_kind_of_server_names_it(
    admin, setting, value, name
) -> None:
    url = postgres.fresh_schema()
    schema = url.rpartition("schema=")[2]
    # This type has the name of the first table, so a statement of the migration fails.
    admin.execute(f"CREATE SCHEMA {schema}; CREATE DOMAIN {schema}.mqlite_ledger AS int")
    with Relay(url) as relay:
        relay.announce(setting, value)
        with pytest.raises(mqlite.SchemaMismatch, match=f"the server is {name}"):
            mqlite.open(relay.url)


def test_status_needs_no_right_to_measure_the_database(shared, admin, schema, caplog) -> None:
    function = "FUNCTION pg_database_size(name)"
    admin.execute(f"CREATE ROLE {schema} LOGIN; GRANT USAGE ON SCHEMA {schema} TO {schema}")
    admin.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO {schema}")
    admin.execute(f"REVOKE EXECUTE ON {function} FROM PUBLIC")
    try:
        url = f"{postgres.server()}&user={schema}&schema={schema}"
        with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
            status = mq.status()
    finally:
        admin.execute(f"GRANT EXECUTE ON {function} TO PUBLIC")
    assert status.ping_ms >= 0
    assert (status.db_size_bytes, caplog.text) == (0, "")
