-- The options of a job's limit that version 0.4.0 does not know. Most jobs have no row.
CREATE TABLE mqlite_job_limits (
    seq           INTEGER PRIMARY KEY,
    limit_key     TEXT    NOT NULL,
    share         TEXT    NOT NULL,
    counts_starts INTEGER NOT NULL,
    started_slot  INTEGER NOT NULL                             -- the slot whose start is counted, or 0
) STRICT;

CREATE INDEX mqlite_job_limits_shared ON mqlite_job_limits (limit_key) WHERE share <> '';
CREATE INDEX mqlite_job_limits_starts ON mqlite_job_limits (limit_key) WHERE counts_starts = 1;

-- The same options for the job of a schedule. They apply while that job has this key.
CREATE TABLE mqlite_schedule_limits (
    id          INTEGER PRIMARY KEY,                           -- that of the schedule
    limit_key   TEXT    NOT NULL,
    limit_share TEXT    NOT NULL,
    limit_count TEXT    NOT NULL
) STRICT;

-- The jobs that wait for a key with shares. Earlier versions leave these rows out of date.
CREATE TABLE mqlite_share_jobs (
    seq       INTEGER PRIMARY KEY,
    limit_key TEXT    NOT NULL,
    priority  INTEGER NOT NULL,
    share     TEXT    NOT NULL,
    queue_id  INTEGER NOT NULL
) STRICT;

CREATE INDEX mqlite_share_jobs_order ON mqlite_share_jobs (limit_key, priority, share, seq);
CREATE INDEX mqlite_share_jobs_queue ON mqlite_share_jobs (limit_key, queue_id, priority, share, seq);

-- The order in which the shares of those jobs are served.
CREATE TABLE mqlite_share_turns (
    limit_key TEXT    NOT NULL,
    queue_id  INTEGER NOT NULL,                                -- 0: over all queues
    priority  INTEGER NOT NULL,
    share     TEXT    NOT NULL,
    turn      INTEGER NOT NULL,
    PRIMARY KEY (share, limit_key, queue_id, priority)
) STRICT, WITHOUT ROWID;

CREATE INDEX mqlite_share_turns_order ON mqlite_share_turns (limit_key, queue_id, priority DESC, turn);

-- The attempts that count again if an override of their key's period changes or ends.
CREATE TABLE mqlite_used_rates (
    slot_id    INTEGER PRIMARY KEY,
    limit_key  TEXT    NOT NULL,
    counted_at INTEGER NOT NULL,
    own_per_ms INTEGER NOT NULL,
    forget_at  INTEGER NOT NULL
) STRICT;

CREATE INDEX mqlite_used_rates_key ON mqlite_used_rates (limit_key, counted_at);
CREATE INDEX mqlite_used_rates_forgotten ON mqlite_used_rates (forget_at);
