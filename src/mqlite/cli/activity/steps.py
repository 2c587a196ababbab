"""The part of `jobs show` for a resumable job, which saves its progress as a list of steps.

A step is either a stored result or a wait. There are three kinds of wait: "sleep" waits for a time,
"wait" for a signal, and "gather" for a group of child jobs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from mqlite.cli.output import format_fields, format_value
from mqlite.cli.times import format_time
from mqlite.errors import NotFound
from mqlite.queue import MQ
from mqlite.requests.resumable import ListSteps
from mqlite.types.job_steps import JobStep
from mqlite.types.jobs import Job

_MAX_SHOWN_STEPS: Final = 20
_MAX_VALUE_CHARS: Final = 80


class SavedSteps(msgspec.Struct, omit_defaults=True):
    """A job's saved steps, with the field names of the JSON output."""

    steps: list[JobStep] = []
    waiting: JobStep | None = None
    """The step in which the job is waiting now, if any."""
    children: dict[str, list[Job]] = {}
    """The child jobs of each "gather" step, by the step's name."""

    @classmethod
    def read(cls, mq: MQ, job: Job) -> SavedSteps:
        steps = mq.list_steps(job)
        gather_names = [step.name for step in steps if step.kind == "gather"]
        return cls(
            steps=steps,
            waiting=next((step for step in steps if step.state == "waiting"), None),
            children={name: mq.list_children(job, name) for name in gather_names},
        )

    def describe_wait(self) -> str:
        """Describes what the job waits for, or returns an empty string if it is not waiting."""
        step = self.waiting
        if step is None:
            return ""
        name = format_value(step.name)
        until = f" until {format_time(step.due_at_ms)}" if step.due_at_ms else ""
        if step.kind == "gather":
            child_count = step.children
            unfinished_count = sum(not child.finished for child in self.children[step.name])
            return f"for {unfinished_count} of the {child_count} children of {name}"
        if step.kind == "sleep":
            return f"in sleep {name}{until}"
        return f"for signal {name}{until}"

    def format_lines(self, format_jobs: Callable[[list[Job]], Iterator[str]]) -> Iterator[str]:
        """Yields the output lines for the latest steps. `format_jobs` formats child jobs."""
        if not self.steps:
            return
        yield ""
        yield "saved steps:"
        omitted_count = max(len(self.steps) - _MAX_SHOWN_STEPS, 0)
        if omitted_count:
            yield f"  {omitted_count} earlier ones are in --output json"
        for step in self.steps[omitted_count:]:
            children = self.children[step.name] if step.kind == "gather" else []
            details = _format_step_details(step, children)
            yield f"  {step.state:<9} {step.kind} {format_value(step.name)}{details}"
            yield from (f"  {line}" for line in format_jobs(children))


def get_awaited_signal_name(mq: MQ, job: Job) -> str:
    """Returns the name of the signal that the job waits for, or an empty string."""
    # A job that still waits for other jobs to finish does not wait for a signal.
    waits_for_other_jobs = bool(job.waiting_for)
    if job.state not in ("scheduled", "blocked") or waits_for_other_jobs:
        return ""
    try:
        # Unlike `mq.list_steps`, this request returns the waiting step without all the others.
        waiting_step = mq.do(ListSteps(id=job.id, limit=1)).waiting
    except NotFound:  # The job has just been deleted.
        return ""
    return waiting_step.name if waiting_step and waiting_step.kind == "wait" else ""


def _format_step_details(step: JobStep, children: list[Job]) -> str:
    if step.kind == "gather":
        states = Counter(child.state for child in children)
        return format_fields({state: str(number) for state, number in states.items()})
    text = format_fields({"due": format_time(step.due_at_ms) if step.due_at_ms else ""})
    if step.value is not None and step.kind != "wait":
        value = msgspec.json.encode(step.value).decode()
        text += f" value={value[:_MAX_VALUE_CHARS]}{'…' if len(value) > _MAX_VALUE_CHARS else ''}"
    return text
