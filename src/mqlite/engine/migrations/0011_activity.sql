-- What a worker reports of an attempt. `attempt` is JSON: worker, waiting and running time, n of m.
ALTER TABLE mqlite_failures ADD COLUMN rejected INTEGER NOT NULL DEFAULT 0;
ALTER TABLE mqlite_failures ADD COLUMN attempt TEXT NOT NULL DEFAULT '';
ALTER TABLE mqlite_failures ADD COLUMN error_type TEXT NOT NULL DEFAULT '';
ALTER TABLE mqlite_failures ADD COLUMN location TEXT NOT NULL DEFAULT '';
ALTER TABLE mqlite_failures ADD COLUMN traceback TEXT NOT NULL DEFAULT '';

-- The same JSON for the attempt that completed the job.
ALTER TABLE mqlite_jobs ADD COLUMN last_attempt TEXT;

-- In sequence order, so that retrying messages can be read in chunks.
DROP INDEX mqlite_messages_retrying;
CREATE INDEX mqlite_messages_retrying ON mqlite_messages (queue_id, seq, failure_count, state)
    WHERE failure_count > 0 AND state <> 'dead_lettered';

CREATE TABLE mqlite_workers (
    worker_id  TEXT    PRIMARY KEY,
    started_at INTEGER NOT NULL,
    seen_at    INTEGER NOT NULL,
    counted    INTEGER NOT NULL,                               -- the last batch of samples added
    drain      INTEGER NOT NULL DEFAULT 0,
    stopped    INTEGER NOT NULL,
    report     TEXT    NOT NULL                                -- JSON
) STRICT;

-- The attempts of a task since it first ran, and in each recent minute and hour.
CREATE TABLE mqlite_tasks (
    task_id  TEXT    PRIMARY KEY,                              -- a digest of `name`
    name     TEXT    NOT NULL,                                 -- JSON: queue and task
    first_at INTEGER NOT NULL,
    last_at  INTEGER NOT NULL,
    totals   TEXT    NOT NULL                                  -- JSON
) STRICT;

CREATE TABLE mqlite_task_periods (
    span_ms  INTEGER NOT NULL,
    start_at INTEGER NOT NULL,
    task_id  TEXT    NOT NULL,
    totals   TEXT    NOT NULL,
    PRIMARY KEY (span_ms, start_at, task_id)
) STRICT, WITHOUT ROWID;
