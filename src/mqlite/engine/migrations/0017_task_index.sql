-- A job's subject is the name of its task.
CREATE INDEX mqlite_jobs_task ON mqlite_jobs (subject, seq);
