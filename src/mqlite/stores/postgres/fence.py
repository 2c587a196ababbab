"""The *fence*: a lock that keeps a queue from being deleted, or its ordering mode from being
changed, during a write to it.

It locks the table `mqlite_catalogue`, whose one row counts the changes of queues and topics.
Writers take it in ROW SHARE mode. An operation that must run alone, such as a queue's deletion,
takes it in EXCLUSIVE mode. Neither mode blocks readers.

Two alternatives would be worse:

- A shared row lock makes the server store a list of holders (a multixact) when writers overlap.
- An advisory lock is taken after its statement's snapshot. A table lock is taken before it, so one
  statement can wait for the lock and then read the current count.
"""

from __future__ import annotations

from typing import Final

LOCK_SHARED: Final = "LOCK TABLE mqlite_catalogue IN ROW SHARE MODE"
LOCK_EXCLUSIVE: Final = "LOCK TABLE mqlite_catalogue IN EXCLUSIVE MODE; SET LOCAL mqlite.alone = on"
"""The setting `mqlite.alone` shows the trigger in `CREATE_OLD_VERSION_TRIGGER` that this transaction holds the lock."""
EXCLUSIVE_WAIT_MS: Final = 250
"""The timeout for `LOCK_EXCLUSIVE`. It is short, because new writers wait behind the request."""
LOCK_SHARED_AS_CONDITION: Final = (
    "NOT EXISTS (SELECT FROM mqlite_catalogue WHERE false FOR KEY SHARE)"
)
"""Always true. It takes the table lock of `LOCK_SHARED` within another statement, and locks no row."""

HAS_OLD_VERSION_TRIGGER: Final = "to_regproc('mqlite_guard') IS NOT NULL"
"""SQL: whether the schema has `CREATE_OLD_VERSION_TRIGGER`."""
LOCK_SHARED_WITH_ROW_FALLBACK: Final = (
    f"SELECT FROM mqlite_catalogue WHERE NOT {HAS_OLD_VERSION_TRIGGER} FOR KEY SHARE"
)
"""Like `LOCK_SHARED`, for an application's transaction, which cannot install `CREATE_OLD_VERSION_TRIGGER`. If the schema
lacks that trigger, this also locks the table's row, so that an older mqlite waits for us."""
CREATE_OLD_VERSION_TRIGGER: Final = """
CREATE FUNCTION mqlite_guard() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF current_setting('mqlite.alone', true) IS DISTINCT FROM 'on' THEN
        RAISE 'a newer mqlite uses this schema: upgrade this program to delete or reorder a queue'
            USING ERRCODE = 'insufficient_privilege';
    END IF;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER guard AFTER UPDATE ON mqlite_queues INITIALLY DEFERRED FOR EACH ROW
    WHEN (OLD.deleted_at IS DISTINCT FROM NEW.deleted_at
          OR (OLD.ordering_mode = 'strict_fifo') <> (NEW.ordering_mode = 'strict_fifo'))
    EXECUTE FUNCTION mqlite_guard();
"""
"""A trigger that keeps an older mqlite from deleting a queue or changing its ordering mode.

That version locks the table's row instead of the table, so its changes would not wait for our
writers. Our changes do wait for its writers, because a row lock implies ROW SHARE on the table.
"""
