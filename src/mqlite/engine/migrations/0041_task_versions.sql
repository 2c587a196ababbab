-- The version of its task under which the job stored its first record. Only a step, a checkpoint, a
-- sleep, a wait or a gather has it.
ALTER TABLE mqlite_checkpoints ADD COLUMN task_version INTEGER NOT NULL DEFAULT 1;
