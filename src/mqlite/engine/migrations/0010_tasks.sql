-- 1: it starts when all jobs before it have ended, and only if one of them has failed.
ALTER TABLE mqlite_jobs ADD COLUMN if_failed INTEGER NOT NULL DEFAULT 0;
-- 0: its time to live does not end an attempt that has started.
ALTER TABLE mqlite_jobs ADD COLUMN expire_running INTEGER NOT NULL DEFAULT 1;

ALTER TABLE mqlite_schedules ADD COLUMN clock_change TEXT NOT NULL DEFAULT 'literal';
-- MessagePack; NULL where the runs are plain messages.
ALTER TABLE mqlite_schedules ADD COLUMN job BLOB;
