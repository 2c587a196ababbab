-- 1: the step has returned with writes in a transaction of its task that has not committed since.
ALTER TABLE mqlite_checkpoints ADD COLUMN uncommitted INTEGER NOT NULL DEFAULT 0;
-- 1: a fallback has made the error of this wait or gather final.
ALTER TABLE mqlite_checkpoints ADD COLUMN is_final INTEGER NOT NULL DEFAULT 0;

-- Since when the worker's heartbeats have arrived without a break.
ALTER TABLE mqlite_workers ADD COLUMN heard_since INTEGER NOT NULL DEFAULT 0;

-- Every claim reads this column, so its new name keeps a process of an earlier release from taking
-- messages that it could not finish. Later releases' claims read the catalog's counter instead.
ALTER TABLE mqlite_canceled_runs RENAME COLUMN held_group TO held_fifo_group;

-- JSON: the `FailureHandler` that a subscription's dead letters call, or '' if its subscriber has none.
ALTER TABLE mqlite_queues ADD COLUMN on_failure TEXT NOT NULL DEFAULT '';

-- JSON: those of a key's queues on which it may send, and listen. NULL: all of them.
ALTER TABLE mqlite_keys ADD COLUMN send_queues TEXT;
ALTER TABLE mqlite_keys ADD COLUMN listen_queues TEXT;
-- An earlier broker would grant both rights on all of a key's queues, so the new name stops it.
ALTER TABLE mqlite_keys RENAME COLUMN queues TO all_queues;

-- How many of the message's failures no longer count, because a step has recovered from them.
ALTER TABLE mqlite_messages ADD COLUMN failures_given_back INTEGER NOT NULL DEFAULT 0;
-- 1: a gather that cancels its other children once one has failed or is canceled.
ALTER TABLE mqlite_checkpoints ADD COLUMN fail_fast INTEGER NOT NULL DEFAULT 0;

-- The signal for which the job has parked in `parked_in`, or ''. It stays after the job has resumed.
ALTER TABLE mqlite_jobs ADD COLUMN parked_for_signal TEXT NOT NULL DEFAULT '';
UPDATE mqlite_jobs SET parked_for_signal = (
    SELECT c.name FROM mqlite_checkpoints AS c WHERE c.id = mqlite_jobs.parked_in)
 WHERE parked_in > 0 AND forget_at = 0
   AND (SELECT c.kind FROM mqlite_checkpoints AS c WHERE c.id = mqlite_jobs.parked_in) = 'wait';
CREATE INDEX mqlite_jobs_awaiting ON mqlite_jobs (parked_for_signal, seq) WHERE parked_for_signal <> '' AND forget_at = 0;

-- The direct or indirect predecessor whose end has canceled the job, or ''.
ALTER TABLE mqlite_jobs ADD COLUMN canceled_after TEXT NOT NULL DEFAULT '';
-- 1: that predecessor has failed. 0: it was canceled.
ALTER TABLE mqlite_jobs ADD COLUMN canceled_after_failure INTEGER NOT NULL DEFAULT 0;
UPDATE mqlite_jobs SET canceled_after = substr(error, 20, length(error) - 37), canceled_after_failure = 1
 WHERE phase <> 'open' AND phase = 'canceled' AND error LIKE 'it comes after job _%, which has failed';
UPDATE mqlite_jobs SET canceled_after = substr(error, 20, length(error) - 39)
 WHERE phase <> 'open' AND phase = 'canceled' AND error LIKE 'it comes after job _%, which was canceled';

-- 1: the schedule's creator has chosen its queue, which therefore is no former queue of its task.
ALTER TABLE mqlite_schedules ADD COLUMN has_chosen_queue INTEGER NOT NULL DEFAULT 0;

-- `pg_restore --clean` of an earlier dump leaves this table behind.
DROP TABLE IF EXISTS mqlite_group_floors;
-- Only PostgreSQL has rows here; see `engine/state/group_floors.py`. A group is named by two hashes.
CREATE TABLE mqlite_group_floors (
    queue_id    INTEGER NOT NULL,
    first_hash  INTEGER NOT NULL,
    second_hash INTEGER NOT NULL,
    seq         INTEGER NOT NULL,
    raised_at   INTEGER NOT NULL,
    PRIMARY KEY (queue_id, first_hash, second_hash, seq)
) STRICT, WITHOUT ROWID;
-- On PostgreSQL the index is no longer unique, because that check reads every dead head of the group.
DROP INDEX mqlite_messages_head;
CREATE UNIQUE INDEX mqlite_messages_head ON mqlite_messages (queue_id, fifo_group) WHERE head = 1 AND fifo_group IS NOT NULL;
