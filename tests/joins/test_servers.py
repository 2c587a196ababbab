"""What is peculiar to joins on PostgreSQL: others work meanwhile, and the tables may be anywhere."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest
import sqlalchemy
from psycopg import ClientCursor, IsolationLevel
from psycopg.rows import dict_row

import mqlite
from mqlite.stores.postgres.notifications import wakeups
from support import postgres
from support.patience import Running, eventually, start

from . import servers
from .helpers import Undo, bodies, patient_receiver, waiting_receiver
from .modes import Mode
from .test_processes import Process


@pytest.fixture
def path() -> str:
    return servers.database()


@pytest.fixture
def connect(path: str, resources: ExitStack) -> Callable[..., psycopg.Connection[Any]]:
    """Makes connections of callers."""

    def connect(**options: Any) -> psycopg.Connection[Any]:
        connection = psycopg.connect(**servers.arguments(path), **options)
        return resources.enter_context(closing(connection))

    return connect


@pytest.fixture
def groups(mq: mqlite.Embedded) -> mqlite.Embedded:
    mq.create_queue("groups", ordering_mode="group_fifo", lock_duration="10m")
    return mq


Connect = Callable[..., psycopg.Connection[Any]]


def waits(connection: psycopg.Connection[Any] | psycopg.AsyncConnection[Any]) -> bool:
    """Whether the connection waits for a lock."""
    sql = f"SELECT cardinality(pg_blocking_pids({connection.info.backend_pid})) > 0"
    return bool(postgres.rows(postgres.server(), sql)[0][0])


@pytest.mark.parametrize("mode", servers.RARE, ids=lambda mode: mode.name)
def test_the_other_connection_types_can_join(
    mq: mqlite.Embedded, path: str, resources: ExitStack, mode: Mode
) -> None:
    caller = mode.connect(path, resources)
    receiver = waiting_receiver(mq)
    with suppress(Undo), caller.transaction():
        caller.join(mq).send("q", b"never")
        raise Undo
    with caller.transaction():
        caller.order(1)
        with pytest.raises(mqlite.NotFound):
            caller.join(mq).send("nowhere", b"never")
        with suppress(Undo), caller.nested():
            caller.outbox().send("q", b"never")
            raise Undo
        caller.join(mq).send("q", "it's $1 \\ ü", properties={"a": '"\\'})
        caller.order(2)
    [message] = receiver.result()
    assert (message.body.decode(), message.properties) == ("it's $1 \\ ü", {"a": '"\\'})
    assert len(caller.execute("SELECT * FROM orders")) == 2


def test_filters_apply_in_the_callers_transaction(
    mq: mqlite.Embedded, path: str, resources: ExitStack
) -> None:
    mq.subscribe("t", "gold", expr='properties["tier"] == "gold"')
    caller = servers.Psycopg(path, resources, autocommit=False)
    for make in (lambda: caller.join(mq), caller.outbox):
        for end in (caller.handle.rollback, caller.handle.commit):
            joined = make()
            assert joined.send("t", b"1", properties={"tier": "gold"}) > 0
            assert joined.send("t", b"2") == 0
            end()
    assert [message.body for message in mq.peek("gold")] == [b"1", b"1"]


def test_a_send_from_another_process_wakes_a_receiver(
    mq: mqlite.Embedded, path: str, resources: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wakeups, "_POLL_S", 3600.0)  # nothing but a notification tells of it
    mq.create_queue("orders")
    receiver = patient_receiver(mq, "orders")
    sender = Process("sender.py", "psycopg", path, 1, 2)
    resources.callback(sender.kill)
    assert sender.result() == [1, 2]
    [message] = receiver.result()
    assert message.body == b"1"


class Loud(psycopg.adapt.Loader):
    def load(self, data: Any) -> str:
        return bytes(data).decode().upper()


def test_the_connection_keeps_its_settings(mq: mqlite.Embedded, connect: Connect) -> None:
    mq.create_queue("named", ordering_mode="group_fifo", dedup_window="1h")
    connection = connect(row_factory=dict_row, cursor_factory=ClientCursor)
    connection.adapters.register_loader("text", Loud)
    for join in (mq.join(connection), mqlite.outbox(connection, schema=schema_of(connection))):
        join.send("named", "ä body", message_id="m", group_id="g", properties={"k": "ü"})
        with pytest.raises(mqlite.DedupConflict):
            join.send("named", "another", message_id="m", group_id="g")
    assert connection.execute("SELECT 'a'::text AS b").fetchone() == {"b": "A"}
    assert connection.execute("SHOW lock_timeout").fetchone() == {"lock_timeout": "0"}
    connection.commit()
    [message] = mq.peek("named")
    assert (message.group_id, message.properties) == ("g", {"k": "ü"})


def schema_of(connection: psycopg.Connection[Any]) -> str:
    return connection.info.get_parameters()["options"].partition("=")[2]


@pytest.mark.parametrize("level", [IsolationLevel.REPEATABLE_READ, IsolationLevel.SERIALIZABLE])
def test_a_higher_isolation_level_is_refused_by_name(
    mq: mqlite.Embedded, connect: Connect, level: IsolationLevel
) -> None:
    connection = connect()
    connection.isolation_level = level
    with pytest.raises(mqlite.InvalidArgument, match=level.name.replace("_", " ")):
        mq.join(connection).send("q", b"never")
    connection.execute("INSERT INTO orders VALUES (1)")
    connection.commit()
    assert bodies(mq) == []


def test_an_unusable_transaction_is_refused_with_the_reason(
    mq: mqlite.Embedded, connect: Connect
) -> None:
    connection = connect(autocommit=True)
    joined = mq.join(connection)
    with pytest.raises(mqlite.InvalidArgument, match=r"connection\.transaction"):
        joined.send("q", b"never")
    with connection.transaction():
        connection.execute("SET TRANSACTION READ ONLY")
        with pytest.raises(mqlite.TransactionNotWritable, match="read-only"):
            joined.send("q", b"never")
    with (
        connection.transaction(),
        connection.pipeline(),
        pytest.raises(mqlite.InvalidArgument, match="pipeline"),
    ):
        joined.send("q", b"never")
    connection.autocommit = False
    with pytest.raises(psycopg.errors.UndefinedTable):
        connection.execute("SELECT * FROM nowhere")
    with pytest.raises(mqlite.TransactionNotWritable, match="roll it back"):
        joined.send("q", b"never")
    connection.rollback()
    joined.send("q", b"at last")
    connection.commit()
    assert bodies(mq) == [b"at last"]


def test_an_outbox_reports_a_missing_or_outdated_schema(
    mq: mqlite.Embedded, connect: Connect
) -> None:
    connection = connect()
    with pytest.raises(mqlite.SchemaMismatch, match=r"'nobody'.*no queue.*your workers") as error:
        mqlite.outbox(connection, schema="nobody").send("q", b"never")
    # A migration of the mistaken schema would create a second, empty queue.
    assert "schema=nobody" not in str(error.value)
    with pytest.raises(mqlite.InvalidArgument, match="schema"):
        mqlite.outbox(connection, schema='a"; DROP')
    connection.execute("DELETE FROM mqlite_ledger WHERE version > 1")
    with pytest.raises(mqlite.SchemaMismatch, match="earlier version"):
        mqlite.outbox(connection, schema=schema_of(connection)).send("q", b"never")


def test_a_connection_to_another_database_is_refused(
    mq: mqlite.Embedded, path: str, resources: ExitStack, tmp_path: Path
) -> None:
    with psycopg.connect(postgres.server(), autocommit=True) as connection:
        connection.execute("CREATE DATABASE elsewhere")
        resources.callback(lambda: postgres.rows(postgres.server(), "DROP DATABASE elsewhere"))
    elsewhere = path.replace("/postgres?", "/elsewhere?")
    with (
        mqlite.open(elsewhere),
        psycopg.connect(**servers.arguments(elsewhere)) as connection,
        pytest.raises(mqlite.InvalidArgument, match="'elsewhere'"),
    ):
        mq.join(connection).send("q", b"never")
    with (
        mqlite.open(tmp_path / "mq.db") as file,
        pytest.raises(mqlite.InvalidArgument, match="psycopg"),
    ):
        file.join(connection)


def test_transactions_that_send_to_a_group_take_turns(
    groups: mqlite.Embedded, connect: Connect
) -> None:
    first, second = connect(), connect()
    groups.join(first).send("groups", b"1", group_id="a")
    sending = start(groups.join(second).send, "groups", b"2", group_id="a")
    eventually(lambda: waits(second))
    # Nobody else is held up.
    groups.send("groups", b"other", group_id="b")
    groups.send("q", b"another")
    assert [message.body for message in groups.receive("groups", max_messages=9)] == [b"other"]
    first.commit()
    sending.result()
    second.commit()
    assert bodies(groups, "groups") == [b"1", b"other", b"2"]
    [head] = groups.receive("groups", max_messages=9)
    assert head.body == b"1"


def test_a_deadlock_raises_transaction_conflict(groups: mqlite.Embedded, connect: Connect) -> None:
    first, second = connect(), connect()
    for connection in (first, second):
        connection.execute("SET LOCAL deadlock_timeout = '20ms'")
    groups.join(first).send("groups", b"first", group_id="a")
    groups.join(second).send("groups", b"second", group_id="b")
    crossing: list[Running[int]] = [
        start(groups.join(first).send, "groups", b"first", group_id="b"),
        start(groups.join(second).send, "groups", b"second", group_id="a"),
    ]
    eventually(lambda: any(each.done() for each in crossing))
    told, other = sorted(
        ((first, crossing[0]), (second, crossing[1])), key=lambda it: not it[1].done()
    )
    with pytest.raises(mqlite.TransactionConflict, match="retry"):
        told[1].result()
    told[0].rollback()
    other[1].result()
    other[0].commit()
    assert len(set(bodies(groups, "groups"))) == 1
    assert groups.stats("groups").total == 2


@pytest.mark.parametrize("committed", [True, False])
def test_a_queue_is_not_deleted_under_an_open_transaction(
    mq: mqlite.Embedded, connect: Connect, committed: bool
) -> None:
    connection = connect()
    joined = mq.join(connection)
    joined.send("q", b"x")
    deleting = start(mq.delete_queue, "q")
    eventually(any_waits)
    if committed:
        connection.commit()
        with pytest.raises(mqlite.QueueNotEmpty):
            deleting.result()
        assert bodies(mq) == [b"x"]
    else:
        connection.rollback()
        deleting.result()
        with pytest.raises(mqlite.NotFound):
            joined.send("q", b"never")


def any_waits() -> bool:
    sql = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
    return bool(postgres.rows(postgres.server(), sql))


def test_a_cancelled_task_leaves_the_transaction_usable(
    groups: mqlite.Embedded, path: str, connect: Connect
) -> None:
    holder = connect()
    groups.join(holder).send("groups", b"held", group_id="a")

    async def main() -> None:
        async with await psycopg.AsyncConnection.connect(**servers.arguments(path)) as connection:
            joined = groups.join(connection)
            await joined.send("q", b"before")
            sending = asyncio.ensure_future(joined.send("groups", b"never", group_id="a"))
            await asyncio.to_thread(eventually, lambda: waits(connection))
            sending.cancel()
            with pytest.raises(asyncio.CancelledError):
                await sending
            await joined.send("q", b"after")

    asyncio.run(main())
    holder.commit()
    assert bodies(groups) == [b"before", b"after"]
    assert bodies(groups, "groups") == [b"held"]


class Alarm(Exception):
    """Raised by a signal handler."""


@pytest.fixture
def alarm() -> Iterator[None]:
    def ring(*_: object) -> None:
        raise Alarm

    before = signal.signal(signal.SIGUSR1, ring)
    yield
    signal.signal(signal.SIGUSR1, before)


@pytest.mark.skipif(not hasattr(signal, "pthread_kill"), reason="this platform sends no signals")
def test_an_interrupt_leaves_the_transaction_usable(
    groups: mqlite.Embedded, connect: Connect, alarm: None
) -> None:
    holder, connection = connect(), connect()
    groups.join(holder).send("groups", b"held", group_id="a")

    def interrupt() -> None:
        eventually(lambda: waits(connection))
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    joined = groups.join(connection)
    joined.send("q", b"before")
    interrupting = start(interrupt)
    with pytest.raises(Alarm):
        joined.send("groups", b"never", group_id="a")
    interrupting.result()
    joined.send("q", b"after")
    connection.commit()
    holder.commit()
    assert bodies(groups) == [b"before", b"after"]
    assert bodies(groups, "groups") == [b"held"]


def test_an_engine_needs_no_preparation(path: str) -> None:
    engine = sqlalchemy.create_engine("postgresql+psycopg://", connect_args=servers.arguments(path))
    mqlite.configure(engine)
    with engine.connect() as connection:
        mqlite.configure(connection)
        assert not connection.in_transaction()
    engine.dispose()
