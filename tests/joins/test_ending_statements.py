"""`tx.execute` refuses SQL that would end the transaction, before any of it runs."""

import pytest
from psycopg.sql import SQL

import mqlite
from support import postgres

ENDING = [
    "commit",
    "/* a /* nested */ comment */ END",
    "-- a comment\rROLLBACK AND CHAIN",
    r"SELECT '\'; COMMIT; --'",
    r"SELECT E'\''; ABORT",
    "SELECT 1 AS a$$; COMMIT; --$$",
    "PREPARE /**/ TRANSACTION 'a'",
    "CREATE FUNCTION pg_temp.f() RETURNS int BEGIN ATOMIC SELECT 1; END; END",
]
HARMLESS = [
    "SELECT '; COMMIT', 1 AS \"; END\" -- ; COMMIT",
    r"SELECT E'a''\'; COMMIT'",
    "DO $a$ BEGIN PERFORM $$;$$; END $a$",
    "SAVEPOINT a; ROLLBACK WORK TO a; RELEASE a",
    "CREATE FUNCTION pg_temp.f() RETURNS int BEGIN ATOMIC SELECT CASE WHEN true THEN 1 END; END",
]


@pytest.mark.slow
def test_every_statement_of_a_text_is_checked_on_postgresql():
    with mqlite.open(postgres.fresh_schema()) as mq, mq.transaction() as tx:
        tx.execute("CREATE TEMP TABLE notes (n int) ON COMMIT DROP")
        for text in ENDING:
            for form in (str, str.encode, SQL):
                with pytest.raises(mqlite.InvalidArgument, match="is not allowed"):
                    tx.execute(form(f"INSERT INTO notes VALUES (1); {text}"))
        for text in HARMLESS:
            tx.execute(text)
        assert tx.execute("SELECT * FROM notes").fetchall() == []


@pytest.mark.parametrize("text", ["/* /* */ COMMIT", "\ufeffCOMMIT"])
def test_sqlites_comments_and_spaces_hide_no_commit(text):
    with (
        mqlite.open(":memory:") as mq,
        mq.transaction() as tx,
        pytest.raises(mqlite.InvalidArgument, match="is not allowed"),
    ):
        tx.execute(text)
