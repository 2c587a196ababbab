-- 1: the step has returned with writes in a transaction of its task that has not committed since.
ALTER TABLE mqlite_checkpoints ADD COLUMN uncommitted INTEGER NOT NULL DEFAULT 0;
-- 1: a fallback has made the error of this wait or gather final.
ALTER TABLE mqlite_checkpoints ADD COLUMN is_final INTEGER NOT NULL DEFAULT 0;

-- Since when the worker's heartbeats have arrived without a break.
ALTER TABLE mqlite_workers ADD COLUMN heard_since INTEGER NOT NULL DEFAULT 0;

-- Every claim reads this column, so its new name keeps a process of an earlier release from taking
-- messages that it could not finish. Later releases' claims read the catalog's counter instead.
ALTER TABLE mqlite_canceled_runs RENAME COLUMN held_group TO held_fifo_group;

-- JSON: the `FailureHandler` that a subscription's dead letters call, or '' if its subscriber has none.
ALTER TABLE mqlite_queues ADD COLUMN on_failure TEXT NOT NULL DEFAULT '';

-- JSON: those of a key's queues on which it may send, and listen. NULL: all of them.
ALTER TABLE mqlite_keys ADD COLUMN send_queues TEXT;
ALTER TABLE mqlite_keys ADD COLUMN listen_queues TEXT;
-- An earlier broker would grant both rights on all of a key's queues, so the new name stops it.
ALTER TABLE mqlite_keys RENAME COLUMN queues TO all_queues;
