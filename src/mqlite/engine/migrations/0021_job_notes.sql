-- The logs and stacks of a job's runs, and the operators who changed it.
CREATE TABLE mqlite_job_notes (
    id       INTEGER PRIMARY KEY AUTOINCREMENT,
    seq      INTEGER NOT NULL,
    kind     TEXT    NOT NULL,
    run      INTEGER NOT NULL,                                 -- the id of the previous run's failure
    saved_at INTEGER NOT NULL,
    data     BLOB    NOT NULL                                  -- JSON
) STRICT;

CREATE INDEX mqlite_job_notes_job ON mqlite_job_notes (seq, kind, id);

-- Version 0.3.0 accepts no further value in the totals of mqlite_task_periods.
CREATE TABLE mqlite_task_snoozes (
    span_ms  INTEGER NOT NULL,                                 -- 0: the task's lifetime
    start_at INTEGER NOT NULL,
    task_id  TEXT    NOT NULL,
    snoozed  INTEGER NOT NULL,
    PRIMARY KEY (span_ms, start_at, task_id)
) STRICT, WITHOUT ROWID;
