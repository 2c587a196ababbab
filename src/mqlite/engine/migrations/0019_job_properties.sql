-- One row for each property of a job. The rows last as long as the job, unlike its message.
CREATE TABLE mqlite_job_properties (
    seq        INTEGER NOT NULL,
    digest     TEXT    NOT NULL,                               -- of the name and the value
    job_id     TEXT    NOT NULL,
    properties TEXT    NOT NULL,                               -- JSON of all in one row, else ''
    PRIMARY KEY (seq, digest)
) STRICT, WITHOUT ROWID;

CREATE INDEX mqlite_job_properties_digest ON mqlite_job_properties (digest, seq);

-- The jobs of earlier versions, which do not fill that table. New jobs have a negative call_id.
CREATE INDEX mqlite_jobs_unindexed ON mqlite_jobs (phase, seq) WHERE call_id >= 0;
