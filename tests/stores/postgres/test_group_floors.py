"""Busy FIFO groups while an open snapshot keeps the server from removing finished messages."""

import random
import threading

import psycopg
import pytest

import mqlite
from mqlite.engine.messages import receive
from mqlite.engine.state import group_floors
from mqlite.stores.postgres import scan_floors
from support import postgres
from support.patience import eventually


@pytest.fixture
def url():
    url = postgres.fresh_schema()
    with mqlite.open(url) as mq, psycopg.connect(postgres.server()) as report:
        mq.create_queue("q", lock_duration="1h")
        report.execute("DECLARE report CURSOR FOR SELECT 1")
        yield url
        assert mq.examine() == []


@pytest.fixture
def mq(url):
    with mqlite.open(url) as mq:
        yield mq


def count_floors(url):
    return postgres.rows(url, "SELECT count(*) FROM mqlite_group_floors")[0][0]


def fill(mq, groups, count, queue="q"):
    mq.send_batch(
        queue, [mqlite.message(str(n), group_id=each) for each in groups for n in range(count)]
    )


def drain(mq, count, queue="q"):
    for _ in range(count):
        [message] = mq.receive(queue)
        message.complete()


def count_entries(url, index, work):
    """Returns how many entries of an index `work` reads in a transaction of the application."""
    schema = url.partition("schema=")[2]
    count = f"SELECT pg_stat_get_xact_tuples_returned('{schema}.mqlite_messages_{index}'::regclass)"
    with psycopg.connect(postgres.server()) as connection:
        [(before,)] = connection.execute(count)
        work(connection, schema)
        [(after,)] = connection.execute(count)
        connection.rollback()
    return after - before


@pytest.mark.parametrize("backlog", [0, 20])
@pytest.mark.parametrize("completion", ["single", "batch", "job"])
def test_a_send_does_not_read_what_its_group_has_finished(url, mq, backlog, completion):
    send = mq.enqueue if completion == "job" else mq.send
    for number in range(backlog + 200):
        send("q", group_id="a")
        if number >= backlog:
            [message] = mq.receive("q")
            mq.complete_batch("q", [message]) if completion == "batch" else message.complete()

    def in_python(connection, _):
        mq.join(connection).send("q", group_id="a")

    def in_sql(connection, schema):
        connection.execute(f"SELECT {schema}.mqlite_send('q', 'x', group_id => 'a')")

    for work in in_python, in_sql:
        reads = sum(count_entries(url, index, work) for index in ("line", "head"))
        assert reads <= group_floors.MANY_DEAD_ENTRIES + 5
    assert count_floors(url) <= 10  # Each promotion has read only a few entries more than that.


def test_a_claim_skips_the_dead_entries_between_a_slow_and_a_fast_group(url, mq, monkeypatch):
    for name, value in ("SLOW_CLAIM_SECONDS", 0), ("_IDLE_PAUSE_S", 0), ("_MANY_DEAD_ENTRIES", 300):
        monkeypatch.setattr(scan_floors, name, value)
    fill(mq, "a", 20)
    fill(mq, "b", 500)
    [slow] = mq.receive("q")
    drain(mq, 400)
    slow.complete()
    monkeypatch.setattr(scan_floors, "_MIN_PAUSE_S", 0)
    monkeypatch.setattr(scan_floors, "_PROBE_PAUSE_FACTOR", 0)
    mq.complete_batch("q", mq.receive("q", max_messages=2))
    monkeypatch.setattr(scan_floors, "_MIN_PAUSE_S", 3600)
    for number in range(2, 6):  # Both ways of completing must tell the next claim of the new head.
        messages = mq.receive("q", max_messages=2)
        assert [each.text for each in messages] == [str(number), str(399 + number)]
        mq.complete_batch("q", messages) if number % 2 else [each.complete() for each in messages]
    visited = f"SELECT pg_stat_get_xact_tuples_returned('{url.partition('schema=')[2]}.mqlite_messages_ready'::regclass)"
    transaction = mq.core.store.begin()
    try:
        [(before,)] = transaction.execute(visited).fetchall()
        assert len(transaction.run(receive.claim("q", 2))) == 2
        [(after,)] = transaction.execute(visited).fetchall()
    finally:
        transaction.rollback()
    assert after - before < 50


@pytest.mark.parametrize("backlog", [0, 3])
def test_a_redriven_message_returns_below_the_floor(url, mq, backlog):
    fill(mq, "a", 61 + backlog)
    mq.receive("q")[0].reject()
    drain(mq, 60)
    assert count_floors(url)
    mq.redrive("q")
    mq.send("q", "new", group_id="a")
    for expected in ["0", *map(str, range(61, 61 + backlog)), "new"]:
        [message] = mq.receive("q", max_messages=9)
        assert message.text == expected
        message.complete()


def test_a_queue_that_is_regrouped_loses_its_floors(url, mq):
    mq.create_queue("strict", ordering_mode="strict_fifo")
    fill(mq, "a", 60, "strict")
    drain(mq, 60, "strict")
    assert count_floors(url)
    mq.update_queue("strict", ordering_mode="standard")
    assert not count_floors(url)


def test_old_floors_are_removed_and_the_doctor_removes_a_wrong_one(url, mq):
    fill(mq, "a", 100)
    drain(mq, 60)
    postgres.rows(url, "UPDATE mqlite_group_floors SET seq = seq + 1000 RETURNING 1")
    assert "below the floor" in str(mq.examine())
    assert mq.core.store.run(group_floors.remove_old(100)) == 0
    postgres.rows(url, "UPDATE mqlite_group_floors SET raised_at = 0 RETURNING 1")
    assert mq.core.store.run(group_floors.remove_old(100)) > 0


def test_racing_senders_receivers_and_redrives_keep_one_head_for_each_group(url):
    """No index enforces that on PostgreSQL, so a trigger records each second head at its commit."""
    schema, stopped, errors = url.partition("schema=")[2], threading.Event(), []
    with psycopg.connect(postgres.server(), autocommit=True) as connection:
        connection.execute(f"""
            CREATE TABLE {schema}.second_heads (seq bigint);
            CREATE FUNCTION {schema}.check_head() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
                INSERT INTO {schema}.second_heads SELECT max(seq) FROM {schema}.mqlite_messages
                 WHERE head = 1 AND fifo_group = NEW.fifo_group HAVING count(*) > 1; RETURN NULL; END';
            CREATE CONSTRAINT TRIGGER check_head AFTER INSERT OR UPDATE OF head ON {schema}.mqlite_messages
                INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION {schema}.check_head()""")
    running, completed = set(), []

    def send(mq, rng):
        if mq.stats("q").total < 8:
            mq.send("q", group_id=rng.choice("ab"))

    def send_in_transaction(mq, rng):
        if mq.stats("q").total < 8:
            with mq.transaction() as transaction:
                transaction.send("q", group_id=rng.choice("ab"))

    def handle(mq, rng):
        for message in mq.receive("q", max_messages=2, wait="10ms"):
            assert message.group_id not in running
            running.add(message.group_id)
            stopped.wait(0.001)
            running.remove(message.group_id)
            if rng.random() < 0.05:
                message.reject()
            else:
                completed.extend(mq.complete_batch("q", [message]))

    def redrive(mq, _):
        stopped.wait(0.2)
        mq.redrive("q")

    def repeat(seed, work):
        rng = random.Random(seed)
        try:
            with mqlite.open(url) as mq:
                while not stopped.is_set():
                    work(mq, rng)
        except BaseException as error:
            errors.append(error)

    works = send, send_in_transaction, handle, handle, redrive
    threads = [threading.Thread(target=repeat, args=each) for each in enumerate(works)]
    for thread in threads:
        thread.start()
    try:
        eventually(lambda: errors or len(completed) > 400)
    finally:
        stopped.set()
        for thread in threads:
            thread.join()
    assert (errors, postgres.rows(url, f"SELECT * FROM {schema}.second_heads")) == ([], [])
