-- The queues of an access key that is limited to named queues. The key's row in mqlite_keys has a
-- longer digest, which earlier versions never look up, so they refuse its token.
CREATE TABLE mqlite_key_queues (
    key_id   TEXT NOT NULL PRIMARY KEY,
    patterns TEXT NOT NULL                                     -- JSON: names, and prefixes with a *
) STRICT, WITHOUT ROWID;
