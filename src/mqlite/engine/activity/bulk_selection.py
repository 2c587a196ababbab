"""Describes which jobs and messages a bulk action applies to, and how far the action has got.

A bulk action retries, cancels or deletes many jobs and messages, one page at a time.

A job consists of a message in a queue and a row in the table of jobs. When the job finishes, its
message may be deleted while the row stays. An action therefore searches in two places:

- In the table of jobs, for finished jobs.
- In the queues, for messages. This search also finds every job that still has its message.

A filter accepts the names of both job states and message states. These are the names that differ:

    Job state   Message state        Meaning
    queued      active               ready for a worker
    running     locked               a worker has it
    failed      dead_lettered        will not be tried again
    blocked     deferred             waits for other jobs
    limited     deferred or active   waits for a concurrency or rate limit
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from mqlite.engine.messages.views.browse import PeekCriteria
from mqlite.errors import InvalidArgument
from mqlite.types.integers import MAX_INT64
from mqlite.types.jobs import JOB_STATE_BY_MESSAGE_STATE
from mqlite.types.messages import PeekedMessage

_MESSAGE_STATES_BY_JOB_STATE: Final[dict[str, Sequence[str]]] = {
    **{job: (message,) for message, job in JOB_STATE_BY_MESSAGE_STATE.items()},
    "blocked": ("deferred",),
    "limited": ("deferred", "active"),
}
"""Maps a job state to the states that the job's message can be in. A state that is not listed, such
as "scheduled", has the same name for jobs and messages."""
_FINISHED_JOB_STATES: Final = ("completed", "failed", "canceled")
_FIRST_STAGE: Final = -len(_FINISHED_JOB_STATES)
"""The value of `BulkCursor.stage` at the start of an action."""
_FIRST_CLEANUP_STAGE: Final = 2 * _FIRST_STAGE


class BulkFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Selects jobs and messages. An empty field matches all of them."""

    queue: str
    states: Sequence[str]
    """Job states and message states, in any mix."""
    jobs_only: bool
    workflow_job_id: str
    """Selects the workflow of the job with this id: all jobs linked to it by dependencies."""
    peek_filter: PeekCriteria
    """Conditions on the message, such as its subject (a job's task name) and its error."""
    restore_dependents: bool = False
    """When a job fails, the jobs that depend on it are canceled. If this is true, retrying the
    failed job also undoes those cancellations."""

    def message_states_among(self, allowed_states: Sequence[str]) -> list[str]:
        """Translates the filter's `states` to message states, and returns the ones that are in
        `allowed_states`. A filter without states gives all of `allowed_states`."""
        if not self.states:
            return list(allowed_states)
        selected = {
            message_state
            for state in self.states
            for message_state in _MESSAGE_STATES_BY_JOB_STATE.get(state, [state])
        }
        return [state for state in allowed_states if state in selected]

    def includes(self, message: PeekedMessage) -> bool:
        """Returns whether the filter selects a message that was found in a queue.

        Searching a queue by message state can find too much. For example, to find "blocked" jobs,
        the action searches for "deferred" messages. But a "deferred" message can also belong to a
        "limited" job, or to no job at all. This method rules out such messages.
        """
        if self.jobs_only and not message.job_id:
            return False
        if not self.states:
            return True
        # `hold` says why the message is not being delivered. The reasons "blocked", "limited" and
        # "deferred" are also the names of job states.
        hold_reason = message.hold.reason if message.hold else ""
        if message.state == "active":
            job_state = "limited" if hold_reason == "limited" else "queued"
            return "active" in self.states or job_state in self.states
        if message.state == "deferred":
            if self.jobs_only:
                # "deferred" then means the job state, which excludes blocked and limited jobs.
                return hold_reason in self.states
            return "deferred" in self.states or hold_reason in self.states
        return True  # any other message state stands for just one job state

    def finished_job_states(self) -> Sequence[str]:
        """Returns which of "completed", "failed" and "canceled" to search for in the table of
        jobs."""
        if self._has_message_only_conditions():
            return ()
        wanted = [JOB_STATE_BY_MESSAGE_STATE.get(state, state) for state in self.states]
        if self.jobs_only:
            return [state for state in _FINISHED_JOB_STATES if state in wanted or not wanted]
        # Leave out "failed". Without `jobs_only`, that state selects only dead letters (failed
        # messages), and the search of the queues finds those.
        return [state for state in ("completed", "canceled") if state in wanted]

    def cleanup_job_states(self) -> Sequence[str]:
        """Returns the states of the finished jobs that a delete visits again after the messages.

        Deleting a job cancels its dependents, whose messages a later page then no longer finds. It
        also frees the finished jobs that were kept for it.
        """
        if self.is_whole_workflow():
            return _FINISHED_JOB_STATES
        if self.states or self.peek_filter.error or not self.finished_job_states():
            # A cancellation changes a job's state and error, so such a filter could now select jobs
            # that it did not select at the start.
            return ()
        return ("canceled",)

    def is_whole_workflow(self) -> bool:
        has_other_conditions = self.queue or self.states or self.peek_filter.is_search
        return bool(self.workflow_job_id) and not has_other_conditions

    def _has_message_only_conditions(self) -> bool:
        """Whether `peek_filter` tests a field that the table of jobs lacks. Of the message's
        fields, only the subject and the error can be searched in that table."""
        remaining_conditions = replace(self.peek_filter, subject="", error="")
        return remaining_conditions.is_search


class BulkCursor(NamedTuple):
    """Says where the next page of a bulk action starts. The client gets the cursor as text with
    each page, and sends it back to continue.

    An action goes through numbered stages, in this order:

    - Stage -3 visits the completed jobs, -2 the failed jobs, and -1 the canceled jobs.
    - From 0 on, each stage visits the messages of one queue, and its number is that queue's id. If
      no queue has that id, the action moves on to the queue with the next higher id.
    - The *cleanup* stages -6, -5 and -4 visit the completed, failed and canceled jobs again.
    """

    highest_seq: int
    """Each new message gets a higher *sequence number*. This field holds the highest number at the
    start of the action, so that the action can ignore newer messages."""
    stage: int = _FIRST_STAGE
    resume_seq: int = 0
    """The sequence number at which to continue within the stage, or 0 at its start."""
    workflow_number: int | None = None
    """The number of the workflow that the action deletes. The filter names a workflow by one of its
    jobs, and an earlier page may have deleted that job."""

    @property
    def finished_job_state(self) -> str | None:
        """The state of the finished jobs to visit, or None while the cursor visits the queues."""
        if self.stage >= 0:
            return None
        return _FINISHED_JOB_STATES[self.stage % len(_FINISHED_JOB_STATES)]

    @property
    def is_in_cleanup(self) -> bool:
        return self.stage < _FIRST_STAGE

    @property
    def queue_id(self) -> int:
        """The lowest id of the queues that remain. Valid only if `finished_job_state` is None."""
        return self.stage

    def at_cleanup(self) -> BulkCursor:
        return self._replace(stage=_FIRST_CLEANUP_STAGE, resume_seq=0)

    def at_next_stage(self) -> BulkCursor | None:
        """Returns None after the last cleanup stage."""
        if self.stage + 1 == _FIRST_STAGE:
            return None
        return self._replace(stage=self.stage + 1, resume_seq=0)

    def at_queue(self, queue_id: int, resume_seq: int = 0) -> BulkCursor:
        return self._replace(stage=queue_id, resume_seq=resume_seq)

    def __str__(self) -> str:
        return ":".join(str(field) for field in self if field is not None)

    @classmethod
    def parse(cls, text: str) -> BulkCursor:
        """Parses the text that `str(cursor)` returns. Raises InvalidArgument."""
        try:
            highest_seq, stage, resume_seq, *workflow_number = map(int, text.split(":"))
        except ValueError:
            pass
        else:
            if (
                0 <= highest_seq < MAX_INT64
                and _FIRST_CLEANUP_STAGE <= stage < MAX_INT64
                and 0 <= resume_seq < MAX_INT64
                and len(workflow_number) <= 1
                and all(0 < number < MAX_INT64 for number in workflow_number)
            ):
                return cls(highest_seq, stage, resume_seq, *workflow_number)
        raise InvalidArgument("cursor must be one that an earlier step returned")
