-- The schedules that code declares, which a worker reads at its start: those of periodic tasks,
-- whose message has the property mqlite.periodic, and those of cron functions.
CREATE INDEX mqlite_schedules_declared ON mqlite_schedules (target, name)
    WHERE instr(message, X'6d716c6974652e706572696f646963') > 0 OR substr(target, 1, 5) = 'cron.';
CREATE INDEX mqlite_schedules_name ON mqlite_schedules (name, target);

-- A time in the future shows that the clock was set back.
CREATE INDEX mqlite_schedules_updated ON mqlite_schedules (updated_at);
CREATE INDEX mqlite_runs_started ON mqlite_runs (started_at);

-- The id of a run's message is also that of its job.
CREATE INDEX mqlite_runs_job ON mqlite_runs (message_id);
