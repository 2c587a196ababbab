-- Values that programs store under keys, next to their queues.
CREATE TABLE mqlite_values (
    key        TEXT    NOT NULL PRIMARY KEY,
    version    INTEGER NOT NULL,
    expires_at INTEGER NOT NULL,                               -- the largest integer: never
    items      INTEGER NOT NULL,
    data       BLOB    NOT NULL
) STRICT;

CREATE INDEX mqlite_values_expiry ON mqlite_values (expires_at);

CREATE TABLE mqlite_value_items (
    key     TEXT    NOT NULL,
    place   INTEGER NOT NULL,
    item_id TEXT    NOT NULL,
    data    BLOB    NOT NULL,
    PRIMARY KEY (key, place)
) STRICT;

CREATE UNIQUE INDEX mqlite_value_items_id ON mqlite_value_items (key, item_id);
