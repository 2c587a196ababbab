-- The steps, checkpoints, waits and signals of jobs. By the job's id, which a redrive keeps.
CREATE TABLE mqlite_checkpoints (
    id       INTEGER PRIMARY KEY AUTOINCREMENT,
    job_id   TEXT    NOT NULL,
    kind     TEXT    NOT NULL,
    name     TEXT    NOT NULL,
    state    TEXT    NOT NULL,                                 -- stays 'waiting' if a wait ends well
    saved_at INTEGER NOT NULL,
    due_at   INTEGER NOT NULL DEFAULT 0,
    children INTEGER NOT NULL DEFAULT 0,
    fatal    INTEGER NOT NULL DEFAULT 0,                       -- 1: it failed the job's last attempt
    call_id  INTEGER NOT NULL DEFAULT 0,                       -- of the call that sent a signal
    value    BLOB                                              -- JSON
) STRICT;

CREATE UNIQUE INDEX mqlite_checkpoints_name ON mqlite_checkpoints (job_id, name, kind);

-- The checkpoint of the wait that the job was last parked in.
ALTER TABLE mqlite_jobs ADD COLUMN parked_in INTEGER NOT NULL DEFAULT 0;
-- The job whose gather created this one.
ALTER TABLE mqlite_jobs ADD COLUMN parent_id TEXT NOT NULL DEFAULT '';
-- Above 0: a gather waits for this job. Every end that wakes its parents adds 1.
ALTER TABLE mqlite_jobs ADD COLUMN awaited INTEGER NOT NULL DEFAULT 0;
