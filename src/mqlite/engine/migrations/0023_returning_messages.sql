-- The leased messages that are not the head of their FIFO group. The index is almost always empty.
-- No other index has these expressions, so a query that uses them reads neither a whole group nor
-- all leases.
CREATE INDEX mqlite_messages_overtaken ON mqlite_messages (queue_id, coalesce(line, ''), (seq + 0))
    WHERE state = 'locked' AND head = 0;

-- When a message was first due, once a retry or a redrive has replaced its visible_at.
CREATE TABLE mqlite_first_due (
    id     INTEGER PRIMARY KEY,                                -- the message's seq
    due_at INTEGER NOT NULL
) STRICT;
