-- The on_cancel job of a chain, until it is enqueued or can no longer be needed.
CREATE TABLE mqlite_cancel_calls (
    call_key   TEXT NOT NULL PRIMARY KEY,
    queue_name TEXT NOT NULL,
    status     TEXT NOT NULL,                                  -- stored, stopping, ready or refused
    job        BLOB NOT NULL                                   -- JSON
) STRICT;

CREATE INDEX mqlite_cancel_calls_status ON mqlite_cancel_calls (status, queue_name);

-- The steps of those chains. By the job's id, which a redrive keeps.
CREATE TABLE mqlite_cancel_steps (
    call_key    TEXT    NOT NULL,
    step_id     TEXT    NOT NULL,
    enqueued_by INTEGER NOT NULL,                              -- the job's call_id, as an id can be reused
    canceled_at INTEGER NOT NULL,                              -- 0 unless it was canceled on request
    PRIMARY KEY (call_key, step_id)
) STRICT, WITHOUT ROWID;

CREATE INDEX mqlite_cancel_steps_job ON mqlite_cancel_steps (step_id);

-- The runs of canceled jobs that such a call may have to wait for.
CREATE TABLE mqlite_canceled_runs (
    id         INTEGER PRIMARY KEY,                            -- the job's seq
    job_id     TEXT    NOT NULL,
    lock_token TEXT    NOT NULL,
    runs_until INTEGER NOT NULL                                -- 0 once its worker has stopped it
) STRICT;
