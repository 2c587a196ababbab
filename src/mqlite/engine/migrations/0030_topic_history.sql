-- The topics that keep their messages. A retain_ms of 0 marks a history that is being deleted.
CREATE TABLE mqlite_topic_histories (
    topic_id   INTEGER PRIMARY KEY,
    retain_ms  INTEGER NOT NULL,
    began_at   INTEGER NOT NULL
) STRICT;

-- The replays that are running, or have recently ended.
CREATE TABLE mqlite_replays (
    replay_id     TEXT    NOT NULL PRIMARY KEY,
    queue_id      INTEGER NOT NULL,
    topic_id      INTEGER NOT NULL,
    state         TEXT    NOT NULL CHECK (state IN ('waiting', 'copying', 'done')),
    subscribes    INTEGER NOT NULL,
    expr          TEXT    NOT NULL,
    since         INTEGER NOT NULL,
    until         INTEGER NOT NULL,
    history_from  INTEGER NOT NULL,
    oldest        INTEGER NOT NULL,
    started_at    INTEGER NOT NULL,
    ended_at      INTEGER NOT NULL,
    stays_paused  INTEGER NOT NULL,
    seq_offset    INTEGER NOT NULL,
    after_id      INTEGER NOT NULL,
    last_id       INTEGER NOT NULL,
    total         INTEGER NOT NULL,
    examined      INTEGER NOT NULL,
    matched       INTEGER NOT NULL,
    filter_errors INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
CREATE UNIQUE INDEX mqlite_replays_running ON mqlite_replays (queue_id) WHERE state <> 'done';

CREATE INDEX mqlite_finished_history ON mqlite_finished (queue_id, seq) WHERE seq < 0;
