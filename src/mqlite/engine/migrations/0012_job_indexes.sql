-- Every enqueue wrote a page of each of these indexes. Most jobs belong to no workflow, and open
-- jobs are found through their messages.
DROP INDEX mqlite_jobs_workflow;
CREATE INDEX mqlite_jobs_workflow ON mqlite_jobs (workflow) WHERE followed + step > 0;
DROP INDEX mqlite_jobs_phase;
CREATE INDEX mqlite_jobs_phase ON mqlite_jobs (phase, seq) WHERE phase <> 'open';
