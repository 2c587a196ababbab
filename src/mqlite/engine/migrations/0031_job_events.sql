-- The events that jobs have emitted. Within one root, the ids are committed in ascending order.
CREATE TABLE mqlite_task_events (
    id         INTEGER PRIMARY KEY AUTOINCREMENT,
    seq        INTEGER NOT NULL REFERENCES mqlite_jobs (seq) ON DELETE CASCADE ON UPDATE CASCADE,
    -- The topmost job above it by gather, or else the job itself.
    root_seq   INTEGER REFERENCES mqlite_jobs (seq) ON DELETE SET NULL ON UPDATE CASCADE,
    ordinal    INTEGER NOT NULL,                               -- counts the job's events
    run        INTEGER NOT NULL,                               -- counts its runs that have emitted
    run_id     INTEGER NOT NULL,                               -- with the next, recognizes a retry
    run_offset INTEGER NOT NULL,
    attempt    INTEGER NOT NULL,
    emitted_at INTEGER NOT NULL,
    event_id   TEXT    NOT NULL,
    data       BLOB    NOT NULL                                -- JSON
) STRICT;

CREATE INDEX mqlite_task_events_job ON mqlite_task_events (seq, ordinal);
CREATE INDEX mqlite_task_events_root ON mqlite_task_events (root_seq, id);
CREATE INDEX mqlite_task_events_named ON mqlite_task_events (event_id, seq) WHERE event_id <> '';
