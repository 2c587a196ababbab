"""Warns where a resumed task cannot behave like one that was never interrupted."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from mqlite.errors import MqliteError
from mqlite.receiver import single_warnings
from mqlite.receiver.reports import log
from mqlite.requests.activity import ListWorkers
from mqlite.requests.base import RequestGenerator

_TEXT_BY_CAUSE: Final = {
    "cleared error": (
        "step %r raised, and a retry runs it again although step %r has completed since; to end"
        " the job after a compensation, raise Reject from the error, or use an on_failure job"
    ),
    "unstored error": (
        "step %r runs again, because the task needs a part of its error that cannot be stored;"
        " catch the error inside the step, and return what the task needs"
    ),
    "too many errors": (
        "the error of step %r is not stored, because the job has too many, so the step can run"
        " again; catch the error inside the step"
    ),
    "old broker": (
        "the broker is too old to store the error of step %r, so the step runs again when the job"
        " resumes; upgrade the broker, or catch the error inside the step"
    ),
    "old worker": (
        "the error of step %r is stored, but the worker %r is too old to read it, and would run the"
        " step again; upgrade all workers"
    ),
    "canceled step": (
        "step %r was canceled in an earlier run, and now runs again; put its timeout inside the step"
    ),
    "skipped error": (
        "step %r runs again, because a checkpoint has changed since it raised; in a loop, put the"
        " index into its name, or else catch the error inside the step"
    ),
    "changed calls": (
        "gather %r got other calls than when it enqueued its children, and returns the results of"
        " the first calls; compute the arguments in a step"
    ),
    "concurrent waits": (
        "the waits %r and %r are concurrent, but the job continues only when both are over; for"
        " the first of several answers, wait for one signal whose value is the answer"
    ),
    "timeout around wait": (
        "asyncio.timeout and asyncio.wait_for cannot end the wait %r, because a waiting job runs"
        " no code; pass timeout= to await_signal"
    ),
    "ignored error": (
        "%s was raised while the run was ending (%s), and is ignored because the code runs again;"
        " wait outside of try/finally and with blocks"
    ),
    "error while parking": (
        "%s was raised while the run was ending (%s), and fails the attempt; wait outside of"
        " try/finally and with blocks"
    ),
    "changed checkpoint": (
        "JSON changes the value of checkpoint %r, so a later run gets another one; pass type= to"
        " restore"
    ),
    "no context": (
        "%s %r is not stored, because its thread lacks the job's context; call current_task() in"
        " the task, and pass that context to the thread"
    ),
    "direct call": (
        "step %r is not stored, because its task was called directly; make that call a step, or"
        " use gather"
    ),
}


def warn_once(messages: list[Any], cause: str, *names: str) -> None:
    """Warns about the task of one of these messages, unless each has had a warning of this cause."""
    tasks = sorted({message.subject for message in messages})
    keys = [f"{cause}: {task}" for task in tasks]
    if single_warnings.is_first(keys):
        text = f"task {' or '.join(tasks)}: {_TEXT_BY_CAUSE[cause] % names}"
        if not messages[0].claim.forward_warning(keys, text):
            log.warning("%s", text)


def warn_of_old_workers(message: Any, step: str) -> RequestGenerator[None]:
    """Checks, once for each task, for a worker of its queue that ignores the errors of steps."""
    if single_warnings.is_first([f"checked workers: {message.subject}"]):
        with suppress(MqliteError):  # The worker's access key may not be allowed to list workers.
            for worker in (yield ListWorkers()):
                is_old = worker.version == "0.3.0"
                if is_old and worker.state == "running" and message.queue in worker.queues:
                    warn_once([message], "old worker", step, worker.id)
