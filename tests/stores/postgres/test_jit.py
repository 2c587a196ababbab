"""mqlite's statements run without JIT compilation, and applications keep their setting."""

from contextlib import nullcontext

import psycopg
import pytest

import mqlite
from support import postgres
from support.pooler import pooler

RECORD_SETTING = """
CREATE TABLE {schema}.seen (jit text);
CREATE FUNCTION {schema}.record() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN INSERT INTO {schema}.seen VALUES (current_setting('jit')); RETURN NULL; END $$;
CREATE TRIGGER record AFTER INSERT OR UPDATE OR DELETE ON {schema}.mqlite_messages
    FOR EACH ROW EXECUTE FUNCTION {schema}.record()
"""
FAIL_AT_COMMIT = """
CREATE FUNCTION {schema}.refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'refused'; END $$;
CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON {schema}.mqlite_messages INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.subject = 'bad') EXECUTE FUNCTION {schema}.refuse()
"""


@pytest.fixture(params=["direct", "pgbouncer"])
def site(request):
    """The pooler has one session, so the application gets the one that mqlite has used."""
    direct, _, schema = postgres.fresh_schema().rpartition("schema=")
    with (
        pooler(1) if request.param == "pgbouncer" else nullcontext(direct) as url,
        mqlite.open(f"{url}schema={schema}") as mq,
        psycopg.connect(url.rstrip("&?"), autocommit=True, prepare_threshold=None) as connection,
    ):
        mq.create_queue("q")
        yield mq, connection, schema


def test_only_mqlites_own_transactions_turn_it_off(site):
    mq, connection, schema = site
    connection.execute(RECORD_SETTING.format(schema=schema))

    def seen():
        return {jit for (jit,) in connection.execute(f"DELETE FROM {schema}.seen RETURNING jit")}

    for _ in range(8):
        mq.send("q", "x")
        mq.send("q", "x", group_id="a")
        mq.enqueue("q")
        for _ in range(3):
            mq.receive("q")[0].complete()
    assert seen() == {"off"}
    with connection.transaction():
        mqlite.outbox(connection, schema=schema).send("q", "x")
        assert connection.execute("SHOW jit").fetchone() == ("on",)
    with mq.transaction() as transaction:
        transaction.send("q", "x")
        assert transaction.execute("SHOW jit").fetchone() == ("on",)
    assert seen() == {"on"}
    mq.send("q", "x")
    assert seen() == {"off"}


def test_a_single_statement_that_fails_at_its_commit_is_not_acknowledged(site):
    mq, connection, schema = site
    connection.execute(FAIL_AT_COMMIT.format(schema=schema))
    mq.send("q", "first")
    with pytest.raises(Exception, match="refused") as failure:
        mq.send("q", "x", subject="bad")
    assert not isinstance(failure.value, mqlite.OutcomeUnknown)
    mq.send("q", "second")
    assert [each.text for each in mq.peek("q")] == ["first", "second"]
