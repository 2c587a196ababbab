"""The fence that keeps a queue from being deleted or reordered while a transaction writes to it.

It is a lock on the table `mqlite_catalogue`: ROW SHARE for every writer, EXCLUSIVE for the few
operations that must run alone. Readers pass both. A shared row lock would use a multixact whenever
two writers overlap. An advisory lock would be taken after its statement's snapshot, whereas a table
lock is taken before it, so one statement can both wait and check the catalogue's version.
"""

from __future__ import annotations

from typing import Final

SHARED: Final = "LOCK TABLE mqlite_catalogue IN ROW SHARE MODE"
EXCLUSIVE: Final = "LOCK TABLE mqlite_catalogue IN EXCLUSIVE MODE; SET LOCAL mqlite.alone = on"
EXCLUSIVE_WAIT_MS: Final = 250
"""New writers queue behind a request for the exclusive lock, so it gives up soon and is retried."""
SHARED_CONDITION: Final = "NOT EXISTS (SELECT FROM mqlite_catalogue WHERE false FOR KEY SHARE)"
"""Always true. It takes the table lock of `SHARED` within another statement, and locks no row."""

IS_GUARDED: Final = "to_regproc('mqlite_guard') IS NOT NULL"
SHARED_IN_ANY_SCHEMA: Final = f"SELECT FROM mqlite_catalogue WHERE NOT {IS_GUARDED} FOR KEY SHARE"
"""`SHARED` for a joined transaction, which cannot upgrade the schema. If the schema lacks `GUARD`,
this also locks the catalogue's row, as the previous release expects."""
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
"""A trigger that refuses deletions and reorderings by the previous release.

That release locks the catalogue's row instead of the table. The row lock implies ROW SHARE on the
table, so its writers are fenced, but its deletions would not wait for our writers.
"""
