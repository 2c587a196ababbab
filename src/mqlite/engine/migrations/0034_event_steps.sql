-- The step that emitted an event. No foreign key refers to mqlite_task_events, because creating one
-- would have to wait for open transactions.
CREATE TABLE mqlite_event_steps (
    id        INTEGER PRIMARY KEY,                             -- as in mqlite_task_events
    step_name TEXT    NOT NULL
) STRICT;
