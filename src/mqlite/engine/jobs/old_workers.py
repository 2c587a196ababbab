"""Warns an enqueue of the live workers that do not know its options."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from mqlite.engine.state.jobs import job_notes
from mqlite.engine.statements import Sql
from mqlite.engine.steps import GET_TIME, OperationSteps, Statement
from mqlite.types.activity import WORKER_DEAD_AFTER_MS, WorkerReport, describe_workers_without
from mqlite.types.jobs import Job, OutJob

SELECT_LIVE_WORKERS: Final = Sql.no_lock("""
    SELECT report FROM mqlite_workers
     WHERE stopped = 0 AND seen_at > ? AND report NOT LIKE '%"feature_level"%'
""")


def add_warnings(new_jobs: Sequence[OutJob], stored: Mapping[str, Job]) -> OperationSteps[None]:
    """Sets and stores the `warning` of each job that has an option from version 0.5."""
    if not (
        jobs := [job for job in new_jobs if job.on_cancel or (job.limit and job.limit.has_options)]
    ):
        return
    now: int = yield GET_TIME
    rows = yield Statement(SELECT_LIVE_WORKERS, (now - WORKER_DEAD_AFTER_MS,))
    workers = [msgspec.json.decode(report, type=WorkerReport) for (report,) in rows]
    if warning := describe_workers_without(jobs, workers):
        for job in jobs:
            stored[job.id].warning = warning
        yield from job_notes.add("warning", [(stored[job.id].seq_number, warning) for job in jobs])
