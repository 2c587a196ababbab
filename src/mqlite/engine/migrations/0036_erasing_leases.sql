-- The leases whose handlers have called an erasure. Two such handlers must not stop each other.
CREATE TABLE mqlite_erasing_leases (
    id         INTEGER PRIMARY KEY,                            -- the message's seq
    lock_token TEXT    NOT NULL
) STRICT;
