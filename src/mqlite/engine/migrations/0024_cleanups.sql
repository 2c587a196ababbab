-- When each cleanup last finished, so that only one process runs it in each interval.
CREATE TABLE mqlite_cleanups (
    name          TEXT    PRIMARY KEY,                         -- the pass, and the settings that it applies
    finished_at   INTEGER NOT NULL,                            -- 0 if it has never finished
    claimed_until INTEGER NOT NULL                             -- 0 unless a process is running it
) STRICT, WITHOUT ROWID;
