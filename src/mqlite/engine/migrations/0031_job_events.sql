-- The events that jobs have emitted.
CREATE TABLE mqlite_job_events (
    id INTEGER PRIMARY KEY AUTOINCREMENT
) STRICT;
