-- The recent broadcasts of all channels. The newest expired row stays, without its channel and value.
CREATE TABLE mqlite_broadcasts (
    id      INTEGER PRIMARY KEY,                               -- in commit order, without gaps
    stamp   INTEGER NOT NULL,                                  -- random, and the same in a retry
    sent_at INTEGER NOT NULL,
    channel TEXT    NOT NULL,                                  -- '' once the row has expired
    data    BLOB    NOT NULL
) STRICT;

CREATE UNIQUE INDEX mqlite_broadcasts_stamp ON mqlite_broadcasts (stamp);
