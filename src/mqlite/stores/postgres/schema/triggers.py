"""The triggers that some migrations install on PostgreSQL only.

Processes of mqlite 0.2 may keep running on an upgraded schema, although they do not know its newer
features. These triggers refuse or correct the mistakes that such a process would make. Only
`_CHECK_LEASE_AT_COMMIT` has another purpose, and applies to the current version.

A job's `forget_at` is the time at which its row may be deleted, and is 0 until the job has ended.
So a trigger on an update of `forget_at` fires when a job ends.
"""

from __future__ import annotations

from typing import Final

from mqlite.engine import columns

# Jobs in several queues can share a concurrency limit. A message with `standby = 1` may be claimed
# only after a check of that shared limit. Version 0.2 would claim the message without the check,
# and exceed the limit.
_REFUSE_STANDBY_CLAIM: Final = """
CREATE FUNCTION mqlite_refuse_standby() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE 'a newer mqlite uses this schema: upgrade this program to claim jobs whose limit spans queues'
        USING ERRCODE = 'insufficient_privilege';
END $$;
CREATE TRIGGER standby AFTER UPDATE OF lock_token ON mqlite_messages FOR EACH ROW
    WHEN (NEW.standby = 1 AND NEW.state = 'locked') EXECUTE FUNCTION mqlite_refuse_standby();
"""

# When a job of a workflow fails, the later jobs of that workflow (`step > 0`) are canceled. Version
# 0.2 deletes their messages, so a retry could not restore them. This trigger saves a copy of each
# message in `mqlite_finished`, where the queue id 0 marks such copies.
#
# The trigger recognizes version 0.2 by the text of the statement that ends the job. Only newer
# versions mention the column `former_key` in it.
_KEEP_CANCELED_WORKFLOW_JOBS: Final = f"""
CREATE FUNCTION mqlite_keep_step() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format('INSERT INTO %1$I.mqlite_finished (
                        seq, queue_id, outcome, finished_at, delivery_count, failure_count, enqueued_at,
                        visible_at, ttl_ms, {columns.SENDER_COLUMN_LIST})
                    SELECT seq, 0, $2, $3, 0, 0, enqueued_at, visible_at, ttl_ms, {columns.SENDER_COLUMN_LIST}
                      FROM %1$I.mqlite_messages WHERE seq = $1 ON CONFLICT DO NOTHING', TG_TABLE_SCHEMA)
        USING NEW.seq, NEW.phase, NEW.finished_at;
    EXECUTE format('UPDATE %I.mqlite_jobs SET former_key = $2 WHERE seq = $1', TG_TABLE_SCHEMA)
        USING NEW.seq, OLD.unique_key;
    RETURN NULL;
END $$;
CREATE TRIGGER keep_step AFTER UPDATE OF forget_at ON mqlite_jobs FOR EACH ROW
    WHEN (NEW.phase = 'canceled' AND OLD.forget_at = 0 AND NEW.step > 0 AND NEW.attempts = 0
          AND NEW.error LIKE 'it comes after job %, which has failed'
          AND strpos(current_query(), 'former_key') = 0)
    EXECUTE FUNCTION mqlite_keep_step();
"""

# A job can wait for its child jobs, but version 0.2 does not know that. When it ends a job, it
# leaves some work undone. This trigger adds that work to `mqlite_follow_ups`, the to-do list of
# background maintenance. There are two cases:
#
# - A parent waits for the ended job (`awaited > 0`). A newer version would have woken the parent
#   and changed `awaited`. If `awaited` is unchanged, maintenance must wake the parent.
# - The ended job was canceled while it waited for its children (`parked_in > 0`). Maintenance must
#   cancel the children.
_FOLLOW_UP_ON_WAITING_JOBS: Final = """
CREATE FUNCTION mqlite_follow_up_waits() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format('INSERT INTO %I.mqlite_follow_ups (kind, queue_id, name, due_at) VALUES ($1, 0, $2, 0)',
                   TG_TABLE_SCHEMA) USING 'waits', NEW.job_id;
    RETURN NULL;
END $$;
CREATE TRIGGER waits AFTER UPDATE OF forget_at ON mqlite_jobs FOR EACH ROW
    WHEN (OLD.forget_at = 0 AND NEW.forget_at > 0 AND (
        (NEW.awaited > 0 AND NEW.awaited = OLD.awaited) OR (NEW.parked_in > 0 AND NEW.phase = 'canceled')))
    EXECUTE FUNCTION mqlite_follow_up_waits();
"""

# Version 0.2 does not know about checkpoints, the saved intermediate results of a running job. This
# trigger deletes them together with their job.
_DELETE_CHECKPOINTS_WITH_JOB: Final = """
CREATE FUNCTION mqlite_delete_checkpoints() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format('DELETE FROM %I.mqlite_checkpoints WHERE job_id = ANY (ARRAY(SELECT job_id FROM gone))',
                   TG_TABLE_SCHEMA);
    RETURN NULL;
END $$;
CREATE TRIGGER checkpoints AFTER DELETE ON mqlite_jobs REFERENCING OLD TABLE AS gone
    FOR EACH STATEMENT EXECUTE FUNCTION mqlite_delete_checkpoints();
"""

# Debouncing replaces the arguments of a waiting job. Version 0.2 would do that even if the job has
# already saved checkpoints for its old arguments.
_REFUSE_DEBOUNCE_AFTER_CHECKPOINT: Final = """
CREATE FUNCTION mqlite_refuse_debounce() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    started boolean;
BEGIN
    EXECUTE format('SELECT true FROM %I.mqlite_checkpoints WHERE job_id = $1 AND kind <> $2 LIMIT 1',
                   TG_TABLE_SCHEMA) INTO started USING NEW.job_id, 'signal';
    IF started THEN
        RAISE 'a newer mqlite uses this schema: upgrade this program to debounce a job that has steps'
            USING ERRCODE = 'insufficient_privilege';
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER debounce AFTER UPDATE OF body ON mqlite_messages FOR EACH ROW
    WHEN (NEW.job_id <> '') EXECUTE FUNCTION mqlite_refuse_debounce();
"""

# Refuses to commit a checkpoint if the worker has lost its lease on the job. An application's
# transaction that writes a checkpoint sets `mqlite.lease` to the message's sequence number and lock
# token. The trigger runs only at the commit, so the open transaction need not lock the message.
#
# The commit is allowed in two cases, with one query for each:
#
# 1. The message still has the lock token.
# 2. The lease is gone because this same transaction has ended the job. The query tests whether the
#    transaction that wrote the job's row (`xmin`) is still in progress. Such a transaction must be
#    this one, because the uncommitted rows of other transactions are invisible.
_CHECK_LEASE_AT_COMMIT: Final = """
CREATE FUNCTION mqlite_check_lease() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    lease text := current_setting('mqlite.lease');
    held boolean;
BEGIN
    EXECUTE format('SELECT true FROM %I.mqlite_messages WHERE seq = $1 AND lock_token = $2 FOR KEY SHARE',
                   TG_TABLE_SCHEMA)
        INTO held USING split_part(lease, ' ', 1)::bigint, split_part(lease, ' ', 2);
    IF held IS NULL THEN
        EXECUTE format('SELECT age(xmin) <= 0 AND ''in progress'' = pg_xact_status(
                            (pg_current_xact_id()::text::bigint - least(age(xmin), 0))::text::xid8)
                          FROM %I.mqlite_jobs WHERE job_id = $1', TG_TABLE_SCHEMA)
            INTO held USING NEW.job_id;
    END IF;
    IF held IS NOT TRUE THEN
        RAISE 'the worker has lost its lease on job %, so its checkpoint cannot be committed', NEW.job_id
            USING ERRCODE = 'serialization_failure';
    END IF;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER lease AFTER INSERT OR UPDATE ON mqlite_checkpoints
    DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
    WHEN (NEW.kind <> 'signal' AND current_setting('mqlite.lease', true) <> '')
    EXECUTE FUNCTION mqlite_check_lease();
"""

TRIGGERS_BY_MIGRATION: Final = {
    "follow_ups": _REFUSE_STANDBY_CLAIM,
    "job_repair": _KEEP_CANCELED_WORKFLOW_JOBS,
    "checkpoints": (
        _CHECK_LEASE_AT_COMMIT
        + _FOLLOW_UP_ON_WAITING_JOBS
        + _DELETE_CHECKPOINTS_WITH_JOB
        + _REFUSE_DEBOUNCE_AFTER_CHECKPOINT
    ),
}
"""The SQL to run after a migration, by the migration's name."""
