"""Public types for the steps of a resumable job. Units are those of `mqlite.types`."""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec

from mqlite.types.jobs import Job

StepKind = Literal["step", "checkpoint", "sleep", "gather", "wait", "signal"]
StepState = Literal["completed", "waiting", "timed_out", "failed", "abandoned"]

MAX_STEPS: Final = 10_000
"""The most steps, checkpoints and waits of one job. Separately, it can receive this many
signals."""


class JobStep(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A record that a resumable job has stored. Its meaning depends on `kind`:

    - `step`: the `value` is the step's result.
    - `checkpoint`: the `value` is the latest one that was saved.
    - `signal`: a signal that was sent to the job, with this `value`.
    - `sleep`: a pause until `due_at_ms`.
    - `wait`: a wait for the signal of this name, until `due_at_ms` unless that is 0. The `value`
      counts how often it has `timed_out`.
    - `gather`: a wait for `children` child jobs. If it has `failed`, the `value` is the child that
      did not complete.

    At most one record is `waiting`: the job's current wait. A wait is `abandoned` if the job ended
    or continued without it. `fatal` marks the timeout or failed child that made the job's last
    attempt fail; `retry_job` clears it. It also marks a signal of the wrong type, which the next
    signal of that name replaces. `number` gives the order in which the records were first stored.
    """

    number: int
    kind: StepKind
    name: str
    state: StepState
    saved_at_ms: int
    due_at_ms: int = 0
    children: int = 0
    fatal: bool = False
    value: Any = None

    def __repr__(self) -> str:
        """Omits the value, which may be large or confidential."""
        return f"<JobStep {self.kind} {self.name!r} {self.state}>"


class StepPage(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A page of a job's steps, read at the store's time `now_ms`. The next page starts after
    `next_after`, which is 0 at the end. `waiting` is the job's current wait, and is set on every
    page."""

    steps: list[JobStep] = []
    next_after: int = 0
    waiting: JobStep | None = None
    now_ms: int = 0


class ChildPage(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A page of the child jobs of a `gather`. The next page starts at `next_offset`, which is 0 at
    the end."""

    jobs: list[Job] = []
    next_offset: int = 0
