-- The last count of finished jobs, in at most one row. Only a large database has that row.
CREATE TABLE mqlite_job_counts (
    id         INTEGER PRIMARY KEY,
    counted_at INTEGER NOT NULL,
    refresh_at INTEGER NOT NULL,
    counts     TEXT    NOT NULL                                -- JSON: [queue, task, state, jobs]
) STRICT;
