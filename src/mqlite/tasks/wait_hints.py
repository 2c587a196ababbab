"""Warns a caller of `result()` or `events()` if no worker can run its job."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any, Final

from mqlite.durations import MAX_MS, to_ms
from mqlite.errors import MqliteError
from mqlite.receiver.reports import log
from mqlite.requests import activity, jobs
from mqlite.requests.base import READ_CLOCK, ForHint, RequestGenerator
from mqlite.requests.events import EventReader
from mqlite.runtime.single_warnings import SingleWarnings
from mqlite.tasks.unattended import list_live_workers
from mqlite.tasks.unknown_tasks import NOTEBOOK_ADVICE
from mqlite.types.activity import WorkerInfo, served_queues
from mqlite.types.job_events import JobEvent
from mqlite.types.jobs import Job
from mqlite.types.limits import MAX_WAIT_MS
from mqlite.types.stored_errors import is_unknown_task
from mqlite.types.times import Duration

_WARN_AFTER_MS: Final = 5000
"""A worker that was started together with the caller has this long to report itself."""
_RECHECK_AFTER_MS: Final = 2500
"""The first check can miss an unknown task, whose job is running for a moment each second."""
_IMPORTERS: Final = ("mqlite.cli.application.importing", "mqlite.cli.worker.loading")


class WaitHints:
    """Waits for the jobs of one app, and warns once of each obstacle."""

    def __init__(self) -> None:
        self._warned = SingleWarnings()
        self._served_until_ms: dict[str, int] = {}
        """Spares a healthy system one listing of its workers for each waiting caller."""

    def wait(self, mq: Any, job_id: str, timeout: Duration | None) -> RequestGenerator[Job]:
        """Returns the finished job. Raises TimeoutError, with the obstacle as a note unless this
        call has logged it."""
        timeout_ms = MAX_MS if timeout is None else to_ms(timeout, "timeout")
        started_ms = mq.clock.elapsed()
        waited_ms = 0
        has_warned = False
        intervals_ms = iter((_WARN_AFTER_MS, _RECHECK_AFTER_MS))
        while True:
            wait_ms = min(timeout_ms - waited_ms, next(intervals_ms, MAX_WAIT_MS))
            job: Job = yield jobs.GetJob(id=job_id, wait_time_ms=wait_ms, with_type_notes=True)
            if job.finished:
                return job
            waited_ms = max(waited_ms + wait_ms, mq.clock.elapsed() - started_ms)
            has_warned |= yield from self.warn(mq, job, waited_ms)
            if waited_ms >= timeout_ms:
                error = timeout_error(job)
                if not has_warned and (obstacle := (yield from self._obstacle(mq, job))):
                    error.add_note(obstacle)
                raise error

    def read_events(self, mq: Any, reader: EventReader) -> RequestGenerator[list[JobEvent]]:
        """Returns the reader's next events, and warns if an obstacle delays the first ones."""
        if reader.has_begun:
            return (yield from reader.read(mq.clock))
        events = yield from reader.read(mq.clock, _WARN_AFTER_MS)
        if not (events or reader.is_done):
            yield from self.warn(mq, (yield jobs.GetJob(id=reader.job_id)), _WARN_AFTER_MS)
        return events

    def warn(self, mq: Any, job: Job, waited_ms: int = 0) -> RequestGenerator[bool]:
        """Logs a new obstacle of a job that has waited long enough. Returns whether it did."""
        key = job.queue, job.subject if is_unknown_task(job.error) or job.paused else ""
        # The job's age counts too, for a caller that polls with a short timeout.
        age_ms = (yield READ_CLOCK) - job.enqueued_at_ms
        if key in self._warned or max(waited_ms, age_ms) < _WARN_AFTER_MS:
            return False
        obstacle = yield from self._obstacle(mq, job)
        if not (obstacle and self._warned.is_first(key)):
            return False
        log.warning("job %s is still %s: %s", job.id, job.state, obstacle)
        return True

    def _obstacle(self, mq: Any, job: Job) -> RequestGenerator[str]:
        """Returns why no worker can run the job, and the fix, or an empty string."""
        if is_unknown_task(job.error) and (yield from _is_still_unknown(job)):
            return job.error
        if job.paused == "property":
            return "one of its properties is paused, and must be resumed; see `mqlite tasks paused`"
        if job.paused in ("task", "queue"):
            return f"its {job.paused} is paused, and must be resumed"
        now_ms: int = yield READ_CLOCK
        needs_worker = job.state in ("queued", "limited", "blocked")
        if not needs_worker or now_ms < self._served_until_ms.get(job.queue, 0):
            return ""
        with suppress(MqliteError):
            workers = yield from list_live_workers()
            if job.queue not in served_queues(workers):
                return f"no worker runs queue {job.queue!r} of {_place(mq)}. {_fix(job, workers)}"
        self._served_until_ms[job.queue] = now_ms + _WARN_AFTER_MS
        return ""


def timeout_error(job: Job) -> TimeoutError:
    error = TimeoutError(f"job {job.id} is still {job.state}")
    if job.awaited_signal:
        error.add_note(f"it waits for the signal {job.awaited_signal!r}")
    return error


def _is_still_unknown(job: Job) -> RequestGenerator[bool]:
    """A job can keep that error after a newer worker has run it, so its latest run decides."""
    with suppress(MqliteError):
        attempts = yield ForHint(activity.ListAttempts(id=job.id, uncounted=True))
        if attempts and job.state != "running":
            return is_unknown_task(attempts[-1].error)
    return False


def _place(mq: Any) -> str:
    """Names the handle's database or broker, without credentials."""
    if mq.remote:
        return f"the broker at {mq.base_url}"
    location = mq.opened.location
    is_file = location.backend == "local file"
    return f"the database {location.path if is_file else location}"


def _fix(job: Job, workers: list[WorkerInfo]) -> str:
    if line := _line_that_blocks_import():
        return (
            f"The mqlite command is still importing {line}, which waits for this result. Move that"
            ' code under `if __name__ == "__main__":`'
        )
    for worker in workers:
        if worker.problem and job.queue in worker.queues:
            return f"Worker {worker.id} cannot run jobs: {worker.problem}"
    if served := served_queues(workers):
        return (
            f"The workers run {', '.join(sorted(served)[:10])}; check their --queue, and list the"
            " task's module in App(include=[...]), unless another worker is still starting"
        )
    module = job.subject.rpartition(".")[0]
    if module == "__main__":
        return f"{NOTEBOOK_ADVICE}. Then run `mqlite worker MODULE`"
    script = Path(getattr(sys.modules.get("__main__"), "__file__", None) or "").stem
    is_module = module in sys.modules or module.rpartition(".")[2] == script
    if not (is_module and module.replace(".", "_").isidentifier()):
        module = "MODULE"
    return (
        f"Start one with `mqlite worker {module}`. If one is running, it is still starting, or it"
        " has another location: check its working directory and settings"
    )


def _line_that_blocks_import() -> str:
    """Returns the running line of a module that the `mqlite` command is importing, if any."""
    line = ""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_globals.get("__name__") in _IMPORTERS:
            return line
        if frame.f_code.co_name == "<module>" and not line:
            line = f"{frame.f_code.co_filename}, line {frame.f_lineno}"
        frame = frame.f_back
    return ""
