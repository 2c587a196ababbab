"""The *fence*: a lock that keeps a queue from being deleted or reordered during a write to it.

It is a lock on the table `mqlite_catalogue`, whose one row counts the changes of queues and topics.
Every writer takes it in ROW SHARE mode, and the few operations that must run alone take it in
EXCLUSIVE mode. Neither mode blocks readers.

Two alternatives would be worse:

- A shared row lock makes the server allocate a multixact whenever two writers overlap.
- An advisory lock is taken after its statement's snapshot. A table lock is taken before it, so one
  statement can both wait for the lock and check the catalogue's version.
"""

from __future__ import annotations

from typing import Final

SHARED: Final = "LOCK TABLE mqlite_catalogue IN ROW SHARE MODE"
EXCLUSIVE: Final = "LOCK TABLE mqlite_catalogue IN EXCLUSIVE MODE; SET LOCAL mqlite.alone = on"
"""The setting `mqlite.alone` shows the trigger in `GUARD` that this transaction holds the lock."""
EXCLUSIVE_WAIT_MS: Final = 250
"""New writers queue behind a request for the exclusive lock, so it gives up soon and is retried."""
SHARED_CONDITION: Final = "NOT EXISTS (SELECT FROM mqlite_catalogue WHERE false FOR KEY SHARE)"
"""Always true. It takes the table lock of `SHARED` within another statement, and locks no row."""

IS_GUARDED: Final = "to_regproc('mqlite_guard') IS NOT NULL"
"""SQL: whether the schema has `GUARD`."""
SHARED_IN_ANY_SCHEMA: Final = f"SELECT FROM mqlite_catalogue WHERE NOT {IS_GUARDED} FOR KEY SHARE"
"""Like `SHARED`, for an application's own transaction, which cannot upgrade the schema. If the
schema lacks `GUARD`, this also locks the catalogue's row, as the previous release expects."""
GUARD: Final = """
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
"""A trigger that keeps the previous release from deleting a queue or changing its ordering.

That release locks the catalogue's row instead of the table. A row lock implies ROW SHARE on the
table, so our deletions wait for its writers. But its deletions would not wait for our writers.
"""
