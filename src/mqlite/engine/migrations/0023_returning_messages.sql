-- The leased messages that are not the head of their FIFO group. The index is almost always empty.
-- Its two constant columns make SQLite prefer it to the index of all messages in a group.
CREATE INDEX mqlite_messages_overtaken ON mqlite_messages (queue_id, line, head, state)
    WHERE state = 'locked' AND head = 0;

-- When a message was first due, once a retry or a redrive has replaced its visible_at.
CREATE TABLE mqlite_first_due (
    id     INTEGER PRIMARY KEY,                                -- the message's seq
    due_at INTEGER NOT NULL
) STRICT;
