-- The numbers of a job's limit that version 0.7 does not know; 0 if not given. Most jobs have no row.
CREATE TABLE mqlite_job_costs (
    seq               INTEGER PRIMARY KEY,
    limit_key         TEXT    NOT NULL,
    quota             INTEGER NOT NULL,
    cost              INTEGER NOT NULL,
    share_concurrency INTEGER NOT NULL
) STRICT;

CREATE INDEX mqlite_job_costs_key ON mqlite_job_costs (limit_key);

-- The same numbers for the job of a schedule.
CREATE TABLE mqlite_schedule_costs (
    id                INTEGER PRIMARY KEY,                     -- as in mqlite_schedule_limits
    quota             INTEGER NOT NULL,
    cost              INTEGER NOT NULL,
    share_concurrency INTEGER NOT NULL
) STRICT;

-- What a slot counts against its quota, if that is more than 1. It outlasts the job.
CREATE TABLE mqlite_slot_costs (
    id   INTEGER PRIMARY KEY,                                  -- as in mqlite_slots
    cost INTEGER NOT NULL
) STRICT;

-- A row applies only while its key has one in mqlite_limit_overrides.
CREATE TABLE mqlite_quota_overrides (
    limit_key         TEXT    NOT NULL PRIMARY KEY,
    quota             INTEGER NOT NULL,
    share_concurrency INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- The turn that a key has reached, if its shares take turns by cost.
CREATE TABLE mqlite_share_clocks (
    limit_key  TEXT    NOT NULL,
    priority   INTEGER NOT NULL,
    turn       INTEGER NOT NULL,
    unused     INTEGER NOT NULL,                               -- of the quota, since updated_at
    per_ms     INTEGER NOT NULL,
    updated_at INTEGER NOT NULL,
    PRIMARY KEY (limit_key, priority)
) STRICT, WITHOUT ROWID;
