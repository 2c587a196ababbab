"""Finds out whether an earlier run has passed a gather in which a child's NaN became None.

A gather raises `JobFailed` if a child's None does not fit its return type. Workers up to 0.7 returned
the None instead, and a job that has gone on with it must get it in every later run.

A worker asks when it first meets such a child, and stores the verdict as a mark. Earlier releases
stored no verdict, so it is inferred from what they did store:

- A worker of 0.8.0 that has raised the error leaves a warning, before the records of any fallback.
- A record that follows the children's end, and precedes any such warning, shows that a run went on.
- A run may also have passed the gather and then failed without a record. That is assumed if 0.7 has
  stored the children's results.
"""

from __future__ import annotations

from mqlite.engine import markers
from mqlite.engine.activity import rerun_records
from mqlite.engine.activity.rerun_records import JobRecords, Record
from mqlite.engine.jobs import job_history, job_tracking
from mqlite.engine.state.jobs import job_notes
from mqlite.engine.steps import OperationSteps, operation
from mqlite.errors import NotFound
from mqlite.types.job_steps import UNFITTING_CHILD_CAUSE, HistoryPage


@operation(read_only=True)
def check(seq: int, token: str, name: str, last_record: int) -> OperationSteps[HistoryPage]:
    """Judges the gather `name` of a leased job. Records after `last_record` belong to the current
    run, and so prove nothing. Raises LockLost."""
    job_id, _ = yield from job_history.find_leased_job(seq, token)
    stored = yield from _read(job_id)
    earlier = [each for each in stored.records if each.position <= last_record]
    return HistoryPage(was_passed=(yield from _was_passed(stored._replace(records=earlier), name)))


def _was_passed(stored: JobRecords, name: str) -> OperationSteps[bool]:
    gather = next((each for each in stored.records if each.key == ("gather", name)), None)
    if gather is None:
        return False
    refused_at = 0
    for record in stored.records:
        if header := stored.headers.get(record.id):
            if header.step == name and header.kind in ("passed", "refused"):
                return header.kind == "passed"
            if UNFITTING_CHILD_CAUSE in header.warnings:
                refused_at = record.position
    later = [each for each in stored.records if each.position > gather.position and _is_own(each)]
    if later and 0 < refused_at < later[-1].position:
        return False  # The job has handled the error, and keeps its fallback.

    children = (yield from job_tracking.find_jobs(stored.child_ids[name])).values()
    # A rerun has copies of the original's records, but not of its warning, so those do not count.
    ready_at = max([stored.job.enqueued_at_ms, *(child.finished_at_ms for child in children)])
    if any(each.saved_at > ready_at for each in later):
        return True
    is_kept = gather.written_at == markers.KEPT_GATHER
    if is_kept and (original := (yield from _read_original(stored))):
        return (yield from _was_passed(original, name))
    seqs = [child.seq_number for child in children]
    return not (refused_at or (yield from job_notes.has_any("result_mismatch", seqs)))


def _is_own(record: Record) -> bool:
    """Whether the task has stored the record for a step, a checkpoint or a wait."""
    return record.kind != "signal" and not markers.is_hidden_record(record.id)


def _read(job_id: str) -> OperationSteps[JobRecords]:
    job = yield from job_tracking.get_job(job_id).create_steps()
    return (yield from rerun_records.read(job))


def _read_original(rerun: JobRecords) -> OperationSteps[JobRecords | None]:
    """Returns None if the original is gone, or has deleted its warnings with its arguments."""
    try:
        original = yield from _read(rerun.job.rerun_of)
    except NotFound:
        return None
    has_reused_id = original.job.seq_number >= rerun.job.seq_number
    return None if has_reused_id or (original.job.warning and not original.headers) else original
