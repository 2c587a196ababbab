-- The queues that have the setting block_on_dead_letter.
CREATE TABLE mqlite_blocking_queues (
    queue_id INTEGER PRIMARY KEY
) STRICT;
