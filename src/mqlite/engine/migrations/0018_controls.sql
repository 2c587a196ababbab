CREATE TABLE mqlite_paused_tasks (
    task       TEXT    NOT NULL PRIMARY KEY,
    changed_at INTEGER NOT NULL,
    changed_by TEXT    NOT NULL
) STRICT, WITHOUT ROWID;

-- The jobs that a pause has deferred. A row stays until its task is resumed, even if the job ends.
CREATE TABLE mqlite_held_jobs (
    task     TEXT    NOT NULL,
    held_seq INTEGER NOT NULL,
    PRIMARY KEY (task, held_seq)
) STRICT, WITHOUT ROWID;

-- Where a number is 0, each job's own number applies.
CREATE TABLE mqlite_limit_overrides (
    limit_key    TEXT    NOT NULL PRIMARY KEY,
    concurrency  INTEGER NOT NULL,
    rate         INTEGER NOT NULL,
    per_ms       INTEGER NOT NULL,
    paused_until INTEGER NOT NULL,
    changed_at   INTEGER NOT NULL,
    changed_by   TEXT    NOT NULL
) STRICT, WITHOUT ROWID;

CREATE INDEX mqlite_limit_overrides_paused ON mqlite_limit_overrides (paused_until);
