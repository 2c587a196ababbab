"""The SQL for the catalog lock, which keeps a queue from being deleted during a write to it.

It is a lock on the table `mqlite_catalogue`, whose one row counts the changes to queues and topics.
Every writing transaction takes it in shared mode. An operation that must run while nothing else
writes, such as deleting a queue or changing its ordering mode, takes it exclusively. Neither mode
blocks readers.

Two other kinds of lock would be worse:

- A shared row lock makes the server store a list of holders (a multixact) when writers overlap.
- A statement that waits for an advisory lock already has its snapshot. After the wait, it would
  read the old count, and miss the change that it waited for. A table lock is taken before the
  snapshot.
"""

from __future__ import annotations

from typing import Final

LOCK_SHARED: Final = "LOCK TABLE mqlite_catalogue IN ROW SHARE MODE"
LOCK_SHARED_AS_CONDITION: Final = (
    "NOT EXISTS (SELECT FROM mqlite_catalogue WHERE false FOR KEY SHARE)"
)
"""Takes the same table lock as `LOCK_SHARED`, from within another statement's WHERE clause. The
condition is always true, and locks no row."""
LOCK_EXCLUSIVE: Final = "LOCK TABLE mqlite_catalogue IN EXCLUSIVE MODE; SET LOCAL mqlite.alone = on"
"""Also sets `mqlite.alone`, by which a trigger can see that the transaction holds this lock."""
EXCLUSIVE_WAIT_MS: Final = 250
"""The timeout for `LOCK_EXCLUSIVE`. It is short, because new writers wait behind the request."""

# Compatibility with older releases of mqlite, which may still run during an upgrade.
#
# An older release locks the table's row instead of the table. That is safe in only one direction:
#
# - If this release deletes a queue, it waits for the older writers, because their row lock implies
#   a shared lock on the table.
# - If an older release deleted a queue, it would not wait for the writers of this release. So a
#   trigger refuses the deletion unless `mqlite.alone` is set, which older releases never do. The
#   trigger likewise refuses to switch a queue to or from strict FIFO order.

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
HAS_OLD_VERSION_TRIGGER: Final = "to_regproc('mqlite_guard') IS NOT NULL"
LOCK_SHARED_WITH_ROW_FALLBACK: Final = (
    f"SELECT FROM mqlite_catalogue WHERE NOT {HAS_OLD_VERSION_TRIGGER} FOR KEY SHARE"
)
"""Takes the shared lock in an application's transaction, which cannot install the trigger. If the
trigger is missing, this also locks the row, so that an older release waits for the transaction."""
