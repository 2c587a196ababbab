"""The part of `jobs show` for a resumable job: its saved steps, its children and what it waits for.

A resumable job saves a *step* for each result and each wait. The kind "sleep" waits for a time,
"wait" for a signal, and "gather" for a group of child jobs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from mqlite.cli.output import format_fields, format_value
from mqlite.cli.times import format_time
from mqlite.errors import NotFound, Unsupported
from mqlite.queue import MQ
from mqlite.requests.resumable import ListSteps
from mqlite.types.job_steps import JobStep
from mqlite.types.jobs import Job

_MAX_SHOWN_STEPS: Final = 20
_MAX_VALUE_CHARS: Final = 80


class SavedSteps(msgspec.Struct, omit_defaults=True):
    """A job's saved steps. `children` maps the name of each `gather` step to its child jobs."""

    steps: list[JobStep] = []
    waiting: JobStep | None = None
    children: dict[str, list[Job]] = {}

    @classmethod
    def read(cls, mq: MQ, job: Job) -> SavedSteps:
        try:
            steps = mq.list_steps(job)
        except Unsupported:  # An older broker stores no steps.
            return cls()
        return cls(
            steps,
            next((step for step in steps if step.state == "waiting"), None),
            {
                step.name: mq.list_children(job, step.name)
                for step in steps
                if step.kind == "gather"
            },
        )

    def describe_wait(self) -> str:
        """Describes what the job waits for, or returns an empty string if it is not waiting."""
        if (step := self.waiting) is None:
            return ""
        until = f" until {format_time(step.due_at_ms)}" if step.due_at_ms else ""
        if step.kind == "gather":
            unfinished_count = sum(not child.finished for child in self.children[step.name])
            return f"for {unfinished_count} of the {step.children} children of {format_value(step.name)}"
        return f"{'in sleep' if step.kind == 'sleep' else 'for signal'} {format_value(step.name)}{until}"

    def format_lines(self, format_jobs: Callable[[list[Job]], Iterator[str]]) -> Iterator[str]:
        """Yields the output lines for the latest steps. `format_jobs` formats a step's child
        jobs."""
        if not self.steps:
            return
        yield ""
        yield "saved steps:"
        if omitted_count := max(len(self.steps) - _MAX_SHOWN_STEPS, 0):
            yield f"  {omitted_count} earlier ones are in --output json"
        for step in self.steps[omitted_count:]:
            children = self.children[step.name] if step.kind == "gather" else []
            yield f"  {step.state:<9} {step.kind} {format_value(step.name)}{_details(step, children)}"
            yield from (f"  {line}" for line in format_jobs(children))


def get_awaited_signal_name(mq: MQ, job: Job) -> str:
    """Returns the name of the signal that the job waits for, or an empty string."""
    if job.state not in ("scheduled", "blocked") or job.waiting_for:
        return ""
    try:
        wait = mq.do(ListSteps(id=job.id, limit=1)).waiting
    except (Unsupported, NotFound):  # The broker is older, or the job has just been deleted.
        return ""
    return wait.name if wait and wait.kind == "wait" else ""


def _details(step: JobStep, children: list[Job]) -> str:
    if step.kind == "gather":
        states = Counter(child.state for child in children)
        return format_fields({state: str(number) for state, number in states.items()})
    text = format_fields({"due": format_time(step.due_at_ms) if step.due_at_ms else ""})
    if step.value is not None and step.kind != "wait":
        value = msgspec.json.encode(step.value).decode()
        text += f" value={value[:_MAX_VALUE_CHARS]}{'…' if len(value) > _MAX_VALUE_CHARS else ''}"
    return text
