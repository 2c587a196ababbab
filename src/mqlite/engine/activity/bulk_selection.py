"""Describes which jobs and messages a bulk action applies to, and how far the action has got.

A bulk action retries, cancels or deletes many jobs and messages, one page at a time;
`bulk_actions.py` runs it.

A job is a message plus a row in the table of jobs. When the job finishes, its message may be
deleted while that row stays. So an action searches in two places. It looks for finished jobs in
the table of jobs, and for everything else in the queues.

A filter accepts the state names of both jobs and messages. For example, a "running" job has a
"locked" message.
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
    "blocked": ("deferred",),  # The job waits for other jobs.
    "limited": ("deferred", "active"),  # The job waits for a concurrency or rate limit.
}
"""Maps a job state to the states that the job's message can be in. A state that is not listed, such
as "scheduled", has the same name for jobs and messages."""
_FINISHED_JOB_STATES: Final = ("completed", "failed", "canceled")
_FIRST_STAGE: Final = -len(_FINISHED_JOB_STATES)
"""The value of `BulkCursor.stage` at the start of an action."""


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
    """Whether retrying a failed job also restores the later jobs that its failure has canceled."""

    def message_states_among(self, allowed_states: Sequence[str]) -> list[str]:
        """Returns the message states to search: those in `allowed_states` that match `states`."""
        selected = {
            message_state
            for state in self.states
            for message_state in _MESSAGE_STATES_BY_JOB_STATE.get(state, [state])
        }
        return [state for state in allowed_states if state in selected or not selected]

    def includes(self, message: PeekedMessage) -> bool:
        """Returns whether a message that the search has found is really selected.

        The search uses only `peek_filter` and message states, so it can find too much. For example,
        a filter for "blocked" jobs searches all "deferred" messages. But a "deferred" message can
        also belong to a "limited" job, or to no job at all.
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
            selects_every_deferred_message = "deferred" in self.states and not self.jobs_only
            return selects_every_deferred_message or hold_reason in self.states
        return True

    def finished_job_states(self) -> Sequence[str]:
        """Returns the states to search for in the table of jobs. These are the selected states in
        which a job has finished, and so may no longer have a message."""
        # The table of jobs can be searched only by task (subject) and error. Any other condition
        # is about the message, so a job without a message cannot match it.
        other_conditions = replace(self.peek_filter, subject="", error="")
        if other_conditions.is_search:  # whether any condition is set
            return ()
        job_states = [JOB_STATE_BY_MESSAGE_STATE.get(state, state) for state in self.states]
        if self.jobs_only:
            return [
                state for state in _FINISHED_JOB_STATES if state in job_states or not job_states
            ]
        # Without `jobs_only`, "failed" is left out. The search of the queues finds a failed job
        # instead, as long as the job still has its dead-lettered message.
        return [state for state in ("completed", "canceled") if state in job_states]


class BulkCursor(NamedTuple):
    """Says where the next page of a bulk action starts. The client gets the cursor as text with
    each page, and sends it back to continue.

    An action goes through numbered stages, in ascending order:

    - Stage -3 visits the completed jobs, -2 the failed jobs, and -1 the canceled jobs. These
      numbers are negative indexes into `_FINISHED_JOB_STATES`.
    - From 0 on, each stage visits the messages of one queue, and its number is that queue's id. If
      no queue has that id, the action moves on to the queue with the next higher id.
    """

    highest_seq: int
    """The highest sequence number when the action began. The action ignores later messages."""
    stage: int = _FIRST_STAGE
    resume_seq: int = 0
    """The sequence number at which to continue within the stage, or 0 at its start."""

    @property
    def finished_job_state(self) -> str | None:
        """The state of the finished jobs to visit, or None once the cursor has reached the
        queues."""
        return _FINISHED_JOB_STATES[self.stage] if self.stage < 0 else None

    @property
    def queue_id(self) -> int:
        """The lowest id of the queues that remain. Valid only if `finished_job_state` is None."""
        return self.stage

    def at_next_stage(self) -> BulkCursor:
        return BulkCursor(self.highest_seq, self.stage + 1)

    def at_queue(self, queue_id: int, resume_seq: int = 0) -> BulkCursor:
        return BulkCursor(self.highest_seq, queue_id, resume_seq)

    def __str__(self) -> str:
        return ":".join(map(str, self))

    @classmethod
    def parse(cls, text: str) -> BulkCursor:
        """Parses the text that `str(cursor)` returns. Raises InvalidArgument."""
        try:
            highest_seq, stage, resume_seq = map(int, text.split(":"))
        except ValueError:
            pass
        else:
            if (
                0 <= highest_seq < MAX_INT64
                and _FIRST_STAGE <= stage < MAX_INT64
                and 0 <= resume_seq < MAX_INT64
            ):
                return cls(highest_seq, stage, resume_seq)
        raise InvalidArgument("cursor must be one that an earlier step returned")
