"""Public types for the steps of a resumable job.

A resumable job stores its progress as it runs, so that it can continue after a crash or a long
wait. Each stored record is a `JobStep`. Times are epoch milliseconds.
"""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec

from mqlite.types.jobs import Job

StepKind = Literal["step", "checkpoint", "sleep", "gather", "wait", "signal"]
StepState = Literal["completed", "waiting", "timed_out", "failed", "abandoned"]

MAX_STEPS: Final = 10_000
"""The most records that one job can store. The same limit applies, separately, to the signals that
it receives."""


class JobStep(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A record that a resumable job has stored. Three kinds hold data:

    - `step`: a finished piece of work, whose result is the `value`.
    - `checkpoint`: the latest `value` that the job saved under this name.
    - `signal`: a signal that was sent to the job, with this `value`.

    The other three kinds suspend the job:

    - `sleep`: until `due_at_ms`.
    - `wait`: until the signal of this name arrives, or until `due_at_ms` unless that is 0. The
      `value` counts how often it has `timed_out`.
    - `gather`: until its child jobs have finished. If it has `failed`, the `value` is the child
      that did not complete.
    """

    number: int
    """The order in which the job's records were first stored."""
    kind: StepKind
    name: str
    state: StepState
    """At most one record is `waiting`: the one that suspends the job now. It becomes `abandoned` if
    the job ends or continues without it."""
    saved_at_ms: int
    due_at_ms: int = 0
    children: int = 0
    """The number of child jobs of a `gather`."""
    fatal: bool = False
    """Whether this record made the job's last attempt fail. A `wait` does so by its timeout, and a
    `gather` by a failed child; `retry_job` resets both. A `signal` does so by a value of the wrong
    type; the next signal of that name replaces it."""
    value: Any = None

    def __repr__(self) -> str:
        """Omits the value, which may be large or confidential."""
        return f"<JobStep {self.kind} {self.name!r} {self.state}>"


class StepPage(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A page of a job's records, of all kinds."""

    steps: list[JobStep] = []
    next_after: int = 0
    """The position after which the next page starts. It is 0 on the last page."""
    waiting: JobStep | None = None
    """The record that suspends the job now. Every page repeats it."""
    now_ms: int = 0
    """The store's time when it read the page."""


class ChildPage(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A page of the child jobs of a `gather`. The next page starts at `next_offset`, which is 0 on
    the last page."""

    jobs: list[Job] = []
    next_offset: int = 0
