-- Moves the facts of side tables into the rows that they describe. All processes must have stopped.
-- It drops, adds and renames, but changes the meaning of no column, so a statement of an earlier
-- version either fails or is still right.

-- One ledger. Versions 0.3 to 0.11 refuse a database that has a row above 16 in it.
CREATE TABLE IF NOT EXISTS mqlite_additions (
    version INTEGER PRIMARY KEY, name TEXT NOT NULL, checksum TEXT NOT NULL, applied_at INTEGER NOT NULL
) STRICT;
INSERT INTO mqlite_ledger SELECT version, name, checksum, applied_at FROM mqlite_additions;
DROP TABLE mqlite_additions;

-- Every send, claim and completion names this column, so a process that still runs can do none.
ALTER TABLE mqlite_messages RENAME COLUMN line TO fifo_group;

ALTER TABLE mqlite_queues ADD COLUMN block_on_dead_letter INTEGER NOT NULL DEFAULT 0 CHECK (block_on_dead_letter IN (0, 1));
UPDATE mqlite_queues SET block_on_dead_letter = 1, dead_letter_on_expire = 1
 WHERE id IN (SELECT queue_id FROM mqlite_blocking_queues);
DROP TABLE mqlite_blocking_queues;

-- A key for named queues had a prefix of 7 bytes in its digest. If its queues are lost, it allows nothing.
-- Without the rename, a broker that still runs would take such a key for an unrestricted one.
ALTER TABLE mqlite_keys RENAME COLUMN digest TO token_digest;
ALTER TABLE mqlite_keys ADD COLUMN queues TEXT;
UPDATE mqlite_keys
   SET queues = coalesce((SELECT patterns FROM mqlite_key_queues WHERE key_id = mqlite_keys.id), '[]'),
       token_digest = substr(token_digest, 8)
 WHERE length(token_digest) > 32;
DROP TABLE mqlite_key_queues;

ALTER TABLE mqlite_messages ADD COLUMN first_due_at INTEGER;
UPDATE mqlite_messages SET first_due_at = (SELECT due_at FROM mqlite_first_due WHERE id = mqlite_messages.seq)
 WHERE seq IN (SELECT id FROM mqlite_first_due);
DROP TABLE mqlite_first_due;

ALTER TABLE mqlite_task_events ADD COLUMN step_name TEXT;
UPDATE mqlite_task_events SET step_name = (SELECT s.step_name FROM mqlite_event_steps AS s WHERE s.id = mqlite_task_events.id)
 WHERE id IN (SELECT id FROM mqlite_event_steps);
DROP TABLE mqlite_event_steps;

ALTER TABLE mqlite_replays ADD COLUMN stalled_by TEXT NOT NULL DEFAULT '';
ALTER TABLE mqlite_replays ADD COLUMN cancel_id TEXT NOT NULL DEFAULT '';
ALTER TABLE mqlite_replays ADD COLUMN removed INTEGER NOT NULL DEFAULT 0;
UPDATE mqlite_replays SET (stalled_by, cancel_id, removed) = (
    SELECT s.stalled_by, s.cancel_id, s.removed FROM mqlite_replay_stops AS s WHERE s.replay_id = mqlite_replays.replay_id)
 WHERE replay_id IN (SELECT replay_id FROM mqlite_replay_stops);
DROP TABLE mqlite_replay_stops;

ALTER TABLE mqlite_limit_overrides ADD COLUMN quota INTEGER NOT NULL DEFAULT 0;
ALTER TABLE mqlite_limit_overrides ADD COLUMN share_concurrency INTEGER NOT NULL DEFAULT 0;
UPDATE mqlite_limit_overrides SET (quota, share_concurrency) = (
    SELECT w.quota, w.share_concurrency FROM mqlite_quota_overrides AS w WHERE w.limit_key = mqlite_limit_overrides.limit_key)
 WHERE limit_key IN (SELECT limit_key FROM mqlite_quota_overrides);
DROP TABLE mqlite_quota_overrides;

ALTER TABLE mqlite_job_limits ADD COLUMN quota INTEGER NOT NULL DEFAULT 0;
ALTER TABLE mqlite_job_limits ADD COLUMN cost INTEGER NOT NULL DEFAULT 0;
ALTER TABLE mqlite_job_limits ADD COLUMN share_concurrency INTEGER NOT NULL DEFAULT 0;
UPDATE mqlite_job_limits SET quota = c.quota, cost = c.cost, share_concurrency = c.share_concurrency
  FROM mqlite_job_costs AS c WHERE c.seq = mqlite_job_limits.seq;
CREATE INDEX mqlite_job_limits_weighted ON mqlite_job_limits (limit_key) WHERE quota + share_concurrency > 0;
DROP TABLE mqlite_job_costs;

ALTER TABLE mqlite_schedules ADD COLUMN limit_key TEXT NOT NULL DEFAULT '';
ALTER TABLE mqlite_schedules ADD COLUMN limit_share TEXT NOT NULL DEFAULT '';
ALTER TABLE mqlite_schedules ADD COLUMN limit_count TEXT NOT NULL DEFAULT 'attempts';
ALTER TABLE mqlite_schedules ADD COLUMN limit_quota INTEGER NOT NULL DEFAULT 0;
ALTER TABLE mqlite_schedules ADD COLUMN limit_cost INTEGER NOT NULL DEFAULT 0;
ALTER TABLE mqlite_schedules ADD COLUMN limit_share_concurrency INTEGER NOT NULL DEFAULT 0;
UPDATE mqlite_schedules SET (limit_key, limit_share, limit_count) = (
    SELECT o.limit_key, o.limit_share, o.limit_count FROM mqlite_schedule_limits AS o WHERE o.id = mqlite_schedules.id)
 WHERE id IN (SELECT id FROM mqlite_schedule_limits);
UPDATE mqlite_schedules SET (limit_quota, limit_cost, limit_share_concurrency) = (
    SELECT c.quota, c.cost, c.share_concurrency FROM mqlite_schedule_costs AS c WHERE c.id = mqlite_schedules.id)
 WHERE id IN (SELECT id FROM mqlite_schedule_costs) AND limit_key <> '';
DROP TABLE mqlite_schedule_costs;
DROP TABLE mqlite_schedule_limits;

-- Mark the jobs whose properties are not indexed: those that 0.3 or earlier enqueued, which have a
-- positive call_id, and those that it redrove to a new number. `job_digests.py` then indexes them.
-- They are collected first, because PostgreSQL may scan a table that it takes for empty once per job.
CREATE TABLE mqlite_orphans AS
SELECT DISTINCT p.seq, p.job_id FROM mqlite_job_properties AS p
 WHERE NOT EXISTS (SELECT 1 FROM mqlite_jobs AS j WHERE j.seq = p.seq);
CREATE TABLE mqlite_unindexed AS
SELECT j.seq, j.job_id FROM mqlite_jobs AS j
 WHERE j.call_id >= 0 AND j.retain_ms >= 0
   AND (NOT EXISTS (SELECT 1 FROM mqlite_job_properties AS p WHERE p.seq = j.seq)
        OR EXISTS (SELECT 1 FROM mqlite_messages AS m WHERE m.seq = j.seq))
UNION
SELECT j.seq, j.job_id FROM mqlite_jobs AS j
 WHERE j.job_id IN (SELECT job_id FROM mqlite_orphans) AND j.retain_ms >= 0
   AND NOT EXISTS (SELECT 1 FROM mqlite_job_properties AS p WHERE p.seq = j.seq);
DELETE FROM mqlite_job_properties WHERE seq IN (SELECT seq FROM mqlite_orphans);
INSERT INTO mqlite_job_properties (seq, digest, job_id, properties)
SELECT seq, 'unknown', job_id, '' FROM mqlite_unindexed ORDER BY seq;
DROP TABLE mqlite_unindexed;
DROP TABLE mqlite_orphans;
DROP INDEX mqlite_jobs_unindexed;

-- A snooze uses no attempt. Every queue is converted, because a default and a choice look alike.
UPDATE mqlite_queues SET max_counts = 'failures' WHERE max_counts = 'deliveries';

ALTER TABLE mqlite_queues ADD COLUMN declarations TEXT;

-- The time up to which a schedule's regular jobs have got their intervals, or 0 before its first time.
ALTER TABLE mqlite_schedules ADD COLUMN covered_until INTEGER NOT NULL DEFAULT 0;
ALTER TABLE mqlite_jobs ADD COLUMN scheduled_for INTEGER;
ALTER TABLE mqlite_jobs ADD COLUMN previous_scheduled_for INTEGER;
ALTER TABLE mqlite_jobs ADD COLUMN schedule_timezone TEXT;

-- The job whose failure a call reports, or '' for the `on_cancel` call of a chain.
ALTER TABLE mqlite_cancel_calls ADD COLUMN failed_job_id TEXT NOT NULL DEFAULT '';
CREATE INDEX mqlite_cancel_calls_failed_job ON mqlite_cancel_calls (failed_job_id) WHERE failed_job_id <> '';

-- What the JSON of a result or value does not say about its Python types. NULL for plain JSON.
ALTER TABLE mqlite_jobs ADD COLUMN type_notes BLOB;
ALTER TABLE mqlite_checkpoints ADD COLUMN type_notes BLOB;
-- The order in which async steps have ended.
ALTER TABLE mqlite_checkpoints ADD COLUMN step_rank INTEGER NOT NULL DEFAULT 0;

-- A job counts as failing only until it makes progress. It has done so since its last failure if
-- it is still parked, if its wait is the later of the two, or if its last run ended in a snooze.
ALTER TABLE mqlite_jobs ADD COLUMN waits INTEGER NOT NULL DEFAULT 0;
ALTER TABLE mqlite_messages ADD COLUMN has_recovered INTEGER NOT NULL DEFAULT 0;
UPDATE mqlite_messages SET has_recovered = 1
 WHERE failure_count > 0 AND state <> 'dead_lettered' AND job_id <> '' AND (
    (SELECT j.seq FROM mqlite_jobs AS j JOIN mqlite_checkpoints AS c ON c.id = j.parked_in
      WHERE j.seq = mqlite_messages.seq
        AND (j.phase = 'blocked' OR (mqlite_messages.state = 'scheduled' AND mqlite_messages.visible_at = c.due_at)
             OR c.saved_at > (SELECT max(f.failed_at) FROM mqlite_failures AS f WHERE f.seq = j.seq AND f.rejected < 2))) IS NOT NULL
    OR (SELECT f.rejected FROM mqlite_failures AS f WHERE f.seq = mqlite_messages.seq AND f.rejected IN (0, 1, 4)
         ORDER BY f.id DESC LIMIT 1) = 4);
UPDATE mqlite_jobs SET error = '' WHERE seq IN (
    SELECT seq FROM mqlite_messages WHERE failure_count > 0 AND state <> 'dead_lettered' AND has_recovered = 1);
DROP INDEX mqlite_messages_retrying;
CREATE INDEX mqlite_messages_retrying ON mqlite_messages (queue_id, seq, failure_count, state, has_recovered)
 WHERE failure_count > 0 AND state <> 'dead_lettered' AND has_recovered = 0;
