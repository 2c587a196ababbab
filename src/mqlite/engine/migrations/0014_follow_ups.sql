-- Work that a transaction left for after its commit, so that it need not lock what others use.
CREATE TABLE mqlite_follow_ups (
    id       INTEGER PRIMARY KEY AUTOINCREMENT,
    kind     TEXT    NOT NULL,
    queue_id INTEGER NOT NULL,                                 -- of a FIFO group, otherwise 0
    name     TEXT    NOT NULL,                                 -- a group, a limit's key or a job's id
    due_at   INTEGER NOT NULL                                  -- 0: immediately
) STRICT;

CREATE INDEX mqlite_follow_ups_due ON mqlite_follow_ups (due_at);

-- On PostgreSQL a transaction locks a key by locking the row of its hash. Unlocked rows mean nothing.
CREATE TABLE mqlite_locks (
    hash INTEGER PRIMARY KEY
) STRICT;

-- 1: jobs in several queues compete for a limit's slot, and a claim must first decide who gets it.
ALTER TABLE mqlite_messages ADD COLUMN standby INTEGER NOT NULL DEFAULT 0;

-- The unique key of a debounced job. It stays when the job ends.
ALTER TABLE mqlite_jobs ADD COLUMN debounce_key TEXT NOT NULL DEFAULT '';
-- Identifies the call that enqueued the job, so that its retry is not reported as a duplicate.
ALTER TABLE mqlite_jobs ADD COLUMN call_id INTEGER NOT NULL DEFAULT 0;
-- 1: a worker tried to claim the job while it had no slot.
ALTER TABLE mqlite_jobs ADD COLUMN missed INTEGER NOT NULL DEFAULT 0;

CREATE INDEX mqlite_jobs_debounced ON mqlite_jobs (debounce_key, queue_id, seq)
    WHERE debounce_key <> '';
CREATE INDEX mqlite_jobs_limited_in ON mqlite_jobs (limit_key, queue_id, priority DESC, seq)
    WHERE phase = 'limited';

-- Copied from the job. With the defaults, which earlier versions leave, an admission reads the job.
ALTER TABLE mqlite_slots ADD COLUMN queue_id INTEGER NOT NULL DEFAULT 0;
ALTER TABLE mqlite_slots ADD COLUMN priority INTEGER NOT NULL DEFAULT -1000000;
-- Until then only a worker of the job's queue may take the slot over.
ALTER TABLE mqlite_slots ADD COLUMN kept_until INTEGER NOT NULL DEFAULT 0;
