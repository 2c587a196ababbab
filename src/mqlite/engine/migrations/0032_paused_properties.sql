CREATE TABLE mqlite_paused_properties (
    digest     TEXT    NOT NULL PRIMARY KEY,                   -- as in mqlite_job_properties
    property   TEXT    NOT NULL,                               -- JSON of the name and the value
    changed_at INTEGER NOT NULL,
    changed_by TEXT    NOT NULL
) STRICT, WITHOUT ROWID;

-- Like mqlite_held_jobs, from which version 0.5 would release these jobs.
CREATE TABLE mqlite_held_by_property (
    digest   TEXT    NOT NULL,
    held_seq INTEGER NOT NULL,
    PRIMARY KEY (digest, held_seq)
) STRICT, WITHOUT ROWID;
