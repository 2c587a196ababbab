-- The start of the body of a finished job's message, unless `keep_arguments` is 0.
ALTER TABLE mqlite_jobs ADD COLUMN arguments BLOB;
ALTER TABLE mqlite_jobs ADD COLUMN keep_arguments INTEGER NOT NULL DEFAULT 1;
-- The unique key that a failed or canceled job gave up, and takes again when it is restored.
ALTER TABLE mqlite_jobs ADD COLUMN former_key TEXT NOT NULL DEFAULT '';

-- A row with the queue id 0 is the message of a step that a failure has canceled.
ALTER TABLE mqlite_finished ADD COLUMN ttl_ms INTEGER NOT NULL DEFAULT 0;
-- The newest job when a redrive left the step canceled. A later one may be its replacement.
ALTER TABLE mqlite_finished ADD COLUMN redriven_after INTEGER NOT NULL DEFAULT 0;
