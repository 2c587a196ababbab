"""Public types for the steps of a job that saves its place. Units are those of `mqlite.types`."""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec

from mqlite.types.jobs import Job

StepKind = Literal["step", "checkpoint", "sleep", "gather", "wait", "signal"]
StepState = Literal["completed", "waiting", "timed_out", "failed", "abandoned"]

MAX_STEPS: Final = 10_000
"""The steps, checkpoints and waits of one job. It can also be sent this many signals."""


class JobStep(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Something that a job has stored, by `kind`:

    - `step`, `checkpoint`: the `value` is its result, or its latest value.
    - `signal`: it was sent to the job, with this `value`.
    - `sleep`: it lasts until `due_at_ms`.
    - `wait`: for the signal of this name, until `due_at_ms` unless that is 0. It can be `timed_out`;
      the `value` counts how often it was.
    - `gather`: of `children` jobs. If it has `failed`, the `value` is the child that did not complete.

    At most one step is `waiting`, and that is what the job waits for. A wait is `abandoned` if the job
    ended or went on without it. `fatal` marks the timeout or failed child that failed the job's last
    attempt, which `retry_job` clears. Steps were first stored in the order of their `number`.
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
        """Never the value."""
        return f"<JobStep {self.kind} {self.name!r} {self.state}>"


class StepPage(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Some steps of a job, at the store's time `now_ms`. The next page starts after `next_after`,
    which is 0 at the end. Every page has the step that the job is `waiting` in."""

    steps: list[JobStep] = []
    next_after: int = 0
    waiting: JobStep | None = None
    now_ms: int = 0


class ChildPage(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Some children of a `gather`. The next page starts at `next_offset`, which is 0 at the end."""

    jobs: list[Job] = []
    next_offset: int = 0
