-- The access key that registered the worker: '' for any other credential, and NULL if an earlier
-- version wrote the row.
ALTER TABLE mqlite_workers ADD COLUMN key_id TEXT;

-- What the worker says of itself. `drain` now holds only an operator's order.
ALTER TABLE mqlite_workers ADD COLUMN draining INTEGER NOT NULL DEFAULT 0;
