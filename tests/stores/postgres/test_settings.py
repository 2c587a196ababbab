"""Settings of the server, the database, the role and the URL: each works, or is refused with its
cause."""

from __future__ import annotations

from pathlib import Path

import psycopg
import pytest
import sqlalchemy

import mqlite
from cli.conftest import cli
from contract.ways import together
from mqlite import OutMessage
from mqlite.clock import SystemClock
from mqlite.engine.jobs import job_tracking
from mqlite.stores import factory
from support import cluster, configured, postgres
from support.patience import eventually

__all__ = ["cli"]

pytestmark = pytest.mark.slow

CONTRACT = Path(__file__).parents[2] / "contract"
SAMPLES = {
    "repeatable-read": "test_ordering.py",
    "serializable": "test_settlement_receipts.py",
    "unusual": "test_batches.py",
    "sql-ascii": "test_history.py",
}
LEVELS = ["read uncommitted", "repeatable read", "serializable"]


@pytest.mark.parametrize("profile", configured.PROFILES)
def test_a_sample_of_the_contract_holds(profile):
    sample = CONTRACT / SAMPLES[profile]
    options = ("-q", "-m", "", "-k", "postgres", "-p", "no:cacheprovider")
    done = configured.run_tests(profile, sample, *options, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize("level", LEVELS)
def test_a_group_goes_on_when_a_send_overlaps_a_completion(level):
    url = configured.database(default_transaction_isolation=level)
    with mqlite.open(url) as mq, mqlite.open(url) as mq_of_worker:
        mq.create_queue("q")
        mq.send("q", "first", group_id="g")
        [first] = mq.receive("q")
        with mq.transaction() as tx:
            tx.send("q", "second", group_id="g")
            mq_of_worker.complete("q", *first.lease)
        assert [message.text for message in mq.receive("q")] == ["second"]


@pytest.mark.parametrize("level", LEVELS)
def test_competing_receivers_get_each_message_once(level):
    with mqlite.open(configured.database(default_transaction_isolation=level)) as mq:
        mq.create_queue("q", lock_duration="5m")

        def work(_):
            seen = []
            for _ in range(20):
                mq.send("q", "x")
                for message in mq.receive("q"):
                    message.renew()
                    message.complete()
                    seen.append(message.seq_number)
            return seen

        seen = [seq for part in together(4, work) for seq in part]
        seen += [message.seq_number for message in mq.receive("q", max_messages=80)]
        assert len(seen) == len(set(seen)) == 80


@pytest.mark.parametrize("level", LEVELS)
def test_a_callers_transaction_joins_at_read_committed(level):
    url = configured.database(default_transaction_isolation=level)
    with mqlite.open(url) as mq, psycopg.connect(url) as connection:
        mq.create_queue("q")
        if level != "read uncommitted":
            with pytest.raises(mqlite.InvalidArgument, match=level.upper()):
                mqlite.outbox(connection).send("q", "never")
            with pytest.raises(psycopg.errors.FeatureNotSupported, match=level.upper()):
                connection.execute("SELECT mqlite_send('q', 'never')")
            connection.rollback()
            connection.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
        mqlite.outbox(connection).send("q", "a")
        connection.execute("SELECT mqlite_send('q', 'b')")
        connection.commit()
        assert [message.text for message in mq.peek("q")] == ["a", "b"]


def test_a_job_can_be_read_in_any_transaction():
    """Django's `get_result` does so."""
    url = configured.database()
    with mqlite.open(url) as mq, psycopg.connect(url) as connection:
        mq.create_queue("q")
        job = mq.enqueue("q", "x")
        connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        joined = factory.join_transaction(connection, SystemClock(), "public")
        assert joined.run(job_tracking.get_job(job.id)).state == job.state


def test_doctor_creates_no_tables_and_refuses_an_incomplete_or_newer_schema(cli):
    url = postgres.fresh_schema()
    for _ in range(2):
        assert "holds no queue" in cli("doctor", "--db", url).err
    mqlite.open(url).close()
    read_only = f"{url}&options=-cdefault_transaction_read_only%3Don"
    assert cli("doctor", "--db", read_only).code == 0
    postgres.rows(url, "DROP TABLE mqlite_checkpoints")
    assert "lacks mqlite_checkpoints" in cli("doctor", "--db", url).err
    postgres.rows(url, "INSERT INTO mqlite_ledger VALUES (999, 'future', '', 0)")
    assert "written by a newer version" in cli("doctor", "--db", url).err


def test_doctor_repairs_stuck_groups_and_limits_while_the_queue_is_open(cli, monkeypatch):
    url = postgres.fresh_schema()
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        mq.send_batch("q", [OutMessage(body=body, group_id="g") for body in (b"1", b"2")])
        mq.enqueue("q", "limited", limit=mqlite.limit("key", concurrency=1))
        postgres.rows(url, "UPDATE mqlite_messages SET head = 0 WHERE fifo_group IS NOT NULL")
        postgres.rows(url, "UPDATE mqlite_messages SET state = 'deferred' WHERE fifo_group IS NULL")
        postgres.rows(url, "UPDATE mqlite_jobs SET phase = 'limited'")
        postgres.rows(url, "DELETE FROM mqlite_slots")
        assert mq.receive("q") == []
        monkeypatch.setenv("MQLITE_DB", url)
        assert "has no head" in cli("doctor").err
        assert cli("doctor", "--repair").code == 0
        assert {message.text for message in mq.receive("q", max_messages=9)} == {"1", "limited"}


def test_every_table_has_a_replica_identity():
    url = configured.database(published=True)
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        mq.pause_queue("q")
        mq.delete_queue("q")
    without = """SELECT relname FROM pg_class AS c
                  WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace AND relreplident <> 'f'
                    AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)"""
    assert postgres.rows(url, without) == []


def test_a_refusal_by_the_server_is_not_called_an_outage():
    url = configured.database(published=True)
    with mqlite.open(url) as mq:
        postgres.rows(url, "ALTER TABLE mqlite_catalog REPLICA IDENTITY NOTHING")
        with pytest.raises(mqlite.Unavailable, match=r"refuses the statement.*replica identity"):
            mq.create_queue("q")


@pytest.mark.realtime
def test_a_statement_timeout_is_named_and_nothing_is_written():
    url = configured.database()
    with mqlite.open(url) as mq, psycopg.connect(url) as connection:
        mq.create_queue("q")
        with mq.transaction() as tx:
            tx.send("q", "first", group_id="g")
            connection.execute("SET LOCAL statement_timeout = '500ms'")
            with pytest.raises(mqlite.Unavailable, match="statement timeout"):
                mqlite.outbox(connection).send("q", "never", group_id="g")
        connection.commit()
        assert [message.text for message in mq.peek("q")] == ["first"]


def test_programs_that_start_together_wait_for_the_migration():
    url = configured.database(lock_timeout="1ms")
    together(3, lambda _: mqlite.open(url).close())
    assert postgres.rows(url, "SELECT count(*) FROM mqlite_catalog") == [(1,)]


@pytest.mark.parametrize("sends_again", [False, True])
def test_a_transaction_that_idles_too_long_is_known_to_be_rolled_back(sends_again):
    url = postgres.fresh_schema()

    def idle():
        with mq.transaction() as tx:
            tx.send("q", "never")
            [(pid,)] = tx.execute("SELECT pg_backend_pid()").fetchall()
            # Long enough that the error does not arrive with this response, as a mere notice.
            tx.execute("SET LOCAL idle_in_transaction_session_timeout = 1000")
            alive = "SELECT 1 FROM pg_stat_activity WHERE pid = ?"
            eventually(lambda: not postgres.rows(url, alive, pid))
            if sends_again:
                tx.send("q", "never")

    with mqlite.open(url) as mq:
        mq.create_queue("q")
        with pytest.raises(mqlite.Unavailable, match="idle_in_transaction_session_timeout"):
            idle()
        assert mq.stats("q").total == 0


def test_a_read_only_database_is_refused_by_name():
    url = configured.database(default_transaction_read_only="on")
    with pytest.raises(mqlite.Unavailable, match="default_transaction_read_only") as refused:
        mqlite.open(url)
    assert refused.value.reason == "read_only"
    with mqlite.open(f"{url}&options=-cdefault_transaction_read_only%3Doff") as mq:
        mq.create_queue("q")


def test_a_standby_is_refused_or_only_read():
    with cluster.Cluster(fsync="off") as server:
        with mqlite.open(server.url) as mq:
            mq.create_queue("q")
            mq.send("q", "x")
        (server.folder / "standby.signal").touch(0o644)
        server.restart("fast")
        with pytest.raises(mqlite.Unavailable, match="standby"):
            mqlite.open(server.url)
        with mqlite.open(f"{server.url}&target_session_attrs=any") as mq:
            assert mq.stats("q").total == 1
        with (
            psycopg.connect(server.url) as connection,
            pytest.raises(mqlite.TransactionNotWritable, match="standby"),
        ):
            mqlite.outbox(connection).send("q", "never")


def test_a_transaction_with_a_send_can_be_prepared():
    with cluster.Cluster(fsync="off", max_prepared_transactions=2) as server:
        engine = sqlalchemy.create_engine(server.url.replace(":", "+psycopg:", 1))
        with mqlite.open(server.url) as mq, psycopg.connect(server.url) as connection:
            mq.create_queue("q")
            connection.tpc_begin("one")
            mqlite.outbox(connection).send("q", "psycopg")
            connection.tpc_prepare()
            connection.tpc_commit()
            with engine.connect() as other, other.begin_twophase() as transaction:
                mqlite.outbox(other).send("q", "SQLAlchemy")
                transaction.prepare()
            engine.dispose()
            connection.autocommit = True
            connection.execute("BEGIN; SET LOCAL mqlite.notify = off")
            mqlite.outbox(connection).send("q", "outbox")
            connection.execute("SELECT mqlite_send('q', 'function'); PREPARE TRANSACTION 'two'")
            connection.execute("COMMIT PREPARED 'two'")
            assert mq.stats("q").total == 4


@pytest.mark.parametrize("setting", [{"array_nulls": "off"}, {"extra_float_digits": "-3"}])
def test_a_setting_that_changes_values_is_refused(setting):
    url = configured.database(**setting)
    [name] = setting
    with pytest.raises(mqlite.InvalidArgument, match=name):
        mqlite.open(url)
    mqlite.open(f"{url}&options=-c{name}%3D1").close()
    with (
        psycopg.connect(url) as connection,
        pytest.raises(mqlite.InvalidArgument, match=name),
    ):
        mqlite.outbox(connection).send("q", "never")


@pytest.mark.parametrize("encoding", ["LATIN1", "WIN1250"])
def test_text_outside_the_encoding_is_refused_in_a_send_and_escaped_in_an_error(encoding):
    with mqlite.open(configured.database(encoding=encoding)) as mq:
        mq.create_queue("q")
        with pytest.raises(mqlite.InvalidArgument, match=encoding):
            mq.send("q", "x", subject="日")
        mq.subscribe("t", "s")
        for fields in ({"properties": {"a": "日"}}, {"subject": "\0"}, {"idempotency_key": "\0"}):
            with pytest.raises(mqlite.InvalidArgument, match="PostgreSQL cannot store"):
                mq.publish("t", "x", wait=False, **fields)
        job = mq.enqueue("q", "日", subject="ü")
        [message] = mq.receive("q")
        assert (message.text, message.subject) == ("日", "ü")
        message.abandon(error="ü 日" * 9000)
        [message] = mq.receive("q")
        message.reject("日", "ü 日")
        [dead] = mq.peek("q", state="dead_lettered")
        assert (dead.dead_letter_reason, dead.dead_letter_description) == ("\\u65e5", "ü \\u65e5")
        assert mq.get_job(job.id).state == "failed"


def test_a_database_without_an_encoding_keeps_any_text():
    url = configured.database(encoding="SQL_ASCII")
    with mqlite.open(url) as mq, psycopg.connect(url, client_encoding="UTF8") as connection:
        mq.create_queue("q", dedup_window="1h")
        messages = [OutMessage(body=b"x", group_id=name, message_id=name * 90) for name in "ü日"]
        first, _ = mq.send_batch("q", messages)
        again = "SELECT mqlite_send('q', 'x', message_id => %s)"
        assert connection.execute(again, ("ü" * 90,)).fetchall() == [(first,)]
        with pytest.raises(psycopg.errors.CharacterNotInRepertoire):
            connection.execute("SELECT mqlite_send('q', 'x', subject => chr(252))")
        connection.rollback()
        received = mq.receive("q", max_messages=2)
        assert [message.group_id for message in received] == ["ü", "日"]
        assert all(slot.ok for slot in mq.complete_batch("q", received))
        for error in ("日" * 5000, "x" + "日" * 5000):  # lists shorten it
            mq.enqueue("q", error)
            mq.receive("q")[0].abandon("1h", error=error)
        assert len(mq.peek("q")) == len(mq.list_jobs()) == 2


@pytest.mark.parametrize("encoding", ["LATIN1", "SQL_ASCII"])
def test_a_callers_client_encoding_neither_limits_text_nor_changes(encoding):
    url = configured.database()
    with mqlite.open(url) as mq, psycopg.connect(url, client_encoding=encoding) as connection:
        mq.create_queue("q")
        mqlite.outbox(connection).send("q", "x", subject="ü 日", group_id="€")
        with pytest.raises(mqlite.NotFound):
            mqlite.outbox(connection).send("missing", "x")
        assert connection.info.parameter_status("client_encoding") == encoding
        connection.commit()
        assert connection.info.parameter_status("client_encoding") == encoding
        [message] = mq.receive("q")
        assert (message.subject, message.group_id) == ("ü 日", "€")


@pytest.mark.parametrize("schema", ["mqlite_app", "user", "x" * 63])
def test_the_outbox_and_the_function_work_under_unusual_settings(schema):
    url = configured.database(**configured.PROFILES["unusual"])
    body = bytes(range(256))
    with mqlite.open(f"{url}&schema={schema}") as mq, psycopg.connect(url) as connection:
        mq.create_queue("q")
        mqlite.outbox(connection, schema=schema).send("q", body, group_id="a\\'b")
        send = f"""SELECT "{schema}".mqlite_send('q', %s, group_id => %s, ttl => '1 hour')"""
        connection.execute(send, (body, "a\\'b"))
        connection.commit()
        assert [(each.body, each.group_id) for each in mq.peek("q")] == [(body, "a\\'b")] * 2
        assert mq.examine() == []
