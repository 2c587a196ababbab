"""Sends a worker's heartbeats, which report that it is alive, its running jobs and its statistics.

Attempts are summed up in memory into samples, one for each queue and task. A later heartbeat writes
the samples, so the statistics cost no write per job.

A claim is one leased message, and a `Batch` is the claims of one handler call. A lane is the state
of one queue in one process, and a group has all lanes of a process.
"""

from __future__ import annotations

import os
import secrets
import socket
import time
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

from mqlite import __version__
from mqlite.errors import Closed, MqliteError, PermissionDenied, Unsupported
from mqlite.receiver.attempt_reports import build_attempt_report, waited_ms
from mqlite.receiver.dispatcher.timers import TimerScheduler
from mqlite.receiver.logins import LoginRefusalTracker
from mqlite.receiver.process_marks import current_process_mark
from mqlite.receiver.replies import REPLY_QUEUE_PREFIX as REPLY_QUEUE_PREFIX
from mqlite.receiver.reports import log
from mqlite.receiver.state import Batch, Claim, LaneGroup, QueueLane, WorkerStamp
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import (
    HEARTBEAT_INTERVAL_MS,
    HISTOGRAM_BOUNDS_MS,
    MAX_RUNNING_JOBS_PER_HEARTBEAT,
    MAX_TASK_CHARS,
    MAX_TASKS,
    OTHER_TASKS_NAME,
    RunningJob,
    TaskSample,
    TimeHistogram,
    WorkerReport,
)

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_CHECK_INTERVAL_S: Final = 1.0
"""The interval between checks for changes that are worth a heartbeat."""
_IS_FAILURE: Final = {"completed": False, "abandoned": True, "rejected": True}
"""The outcomes that count in the statistics, and whether each is a failure."""
_MAX_PROBLEM_CHARS: Final = 500
_LAST_BUCKET: Final = len(HISTOGRAM_BOUNDS_MS) - 1


class ReportedRun(Protocol):
    """The parts of a dispatcher (`run_loop.Dispatcher`) that heartbeats read and control."""

    groups: Sequence[LaneGroup]
    lanes: dict[str, QueueLane]

    @property
    def stopping(self) -> bool: ...

    @property
    def running(self) -> Counter[str]: ...

    def processes(self) -> Mapping[int, Sequence[Batch]]: ...

    def stop(self) -> None: ...

    def stop_with_error(self, error: BaseException) -> None: ...


class Heartbeats:
    """Sends the heartbeats of the dispatcher `run`, and stops that dispatcher if a response
    requests a drain (a graceful shutdown).

    A failed heartbeat ends the worker only if `login` finds that the credentials have been refused
    for too long.
    """

    def __init__(
        self,
        mq: BaseMQ,
        run: ReportedRun,
        scheduler: TimerScheduler,
        login: LoginRefusalTracker | None,
    ) -> None:
        self._login = login
        self._mq = mq
        self._run = run
        self._clock = clock = mq.clock
        self._host = socket.gethostname().encode(errors="replace").decode()
        self._worker = WorkerStamp(self._new_id(), clock.now() - clock.elapsed())
        """Has the worker's `id`, and the offset `epoch_ms` from `clock.elapsed()` to the store's
        time."""
        for group in run.groups:
            for lane in group.lanes.values():
                lane.worker_stamp = self._worker
        # The receiver of `mq.call` replies is not a worker, and sends no heartbeats.
        self._enabled = not all(queue.startswith(REPLY_QUEUE_PREFIX) for queue in run.lanes)
        self._process_mark = ""
        """Lets other processes on this machine detect that this one has ended."""
        self._new_attempts: deque[tuple[str, str, bool, int | None, int | None]] = deque()
        """The attempts that are not aggregated yet. Each is a tuple of the queue, the task, whether
        it failed, the milliseconds that it waited, and the milliseconds that it ran."""
        self._samples: dict[tuple[str, str], TaskSample] = {}
        """The statistics that have not been sent yet, by queue and task."""
        self._unconfirmed_samples: list[TaskSample] = []
        """The samples that were sent, but not confirmed by a response."""
        self._samples_serial = 0
        """The serial number of `_unconfirmed_samples`, by which the store recognizes a resend."""
        self._last_sent_status: object = None
        """The status in the last successful heartbeat: the running jobs, whether the worker is
        draining, and `_problem()`. None makes the next check send a heartbeat."""
        self._heartbeat_due_s = self._samples_due_s = 0.0
        self._failing = False
        self._timer = scheduler.add(self._check)
        self._timer.wake()

    def _new_id(self) -> str:
        name = "".join(c for c in self._host if c.isascii() and c.isprintable())[:100]
        return f"{name}:{os.getpid()}:{secrets.token_hex(3)}"

    def send_final_heartbeat(self) -> None:
        """Sends the last heartbeat."""
        if self._enabled:
            self._report(last=True)

    def record_attempt(self, batch: Batch, claim: Claim) -> None:
        """Records an attempt that ended with `claim.outcome`, and attaches its report to the
        claim."""
        failed = _IS_FAILURE.get(claim.outcome.counted_as)
        if batch.began_at is None or not self._enabled:
            return
        message, ended = claim.message, batch.ended_at_ms or self._clock.elapsed()
        # An outcome such as a release is neither a success nor a failure. It is recorded in a job's
        # history, but not in the statistics.
        if failed is None:
            if message.job_id:
                claim.attempt_report = build_attempt_report(batch, message, ended, None)
            return
        if failed or message.job_id:
            report = claim.attempt_report = build_attempt_report(
                batch, message, ended, claim.exception_details
            )
            waited, ran = report.waited_ms, report.ran_ms
        else:
            waited, ran = waited_ms(batch, message), max(ended - batch.began_at, 0)
        self._new_attempts.append((claim.queue, message.subject, failed, waited, ran))

    def _check(self, now: int) -> None:
        if self._enabled:
            self._report(last=False)
            self._timer.schedule_within_seconds(_CHECK_INTERVAL_S)

    def _report(self, *, last: bool) -> None:
        """Sends a heartbeat if one is due, the status has changed, or this is the `last` one."""
        self._process_mark = self._process_mark or current_process_mark()
        self._aggregate()
        running, draining = self._running_jobs(), self._run.stopping
        status = (
            [(job.seq_number, job.delivery_count) for job in running],
            draining,
            self._problem(),
        )
        # Shorten the period by one check interval, because a check may come that late.
        now_s, period_s = time.monotonic(), HEARTBEAT_INTERVAL_MS / 1000 - _CHECK_INTERVAL_S
        # Storing samples takes a dozen SQL statements, and a heartbeat without them only one. So
        # samples are sent once per period, and not with every change of the status.
        if sends_samples := bool(self._samples) and (last or now_s >= self._samples_due_s):
            self._samples_due_s = now_s + period_s
        if not (
            last
            or sends_samples
            or status != self._last_sent_status
            or now_s >= self._heartbeat_due_s
        ):
            return
        try:
            # A heartbeat carries only one set of samples. Send the unconfirmed set first, so that
            # the last heartbeat can carry the new one.
            if last and self._unconfirmed_samples:
                self._send(running, draining=True, stopped=False)
            # Take new samples only once the previous ones are confirmed. Until then, those are
            # resent under the same number, so that the store counts them only once.
            if sends_samples and not self._unconfirmed_samples:
                self._unconfirmed_samples, self._samples = [*self._samples.values()], {}
                self._samples_serial += 1
            self._send(running, draining=draining, stopped=last)
        except (Unsupported, Closed):  # an older broker, or the handle was closed
            self._enabled = False
        except MqliteError as error:
            self._on_failure(error)
        else:
            self._last_sent_status, self._failing = status, False
            self._heartbeat_due_s = time.monotonic() + period_s
            if self._login is not None:
                self._login.record_success()

    def _on_failure(self, error: MqliteError) -> None:
        if not self._failing:  # debug level, because failed receives already report an outage
            log.debug("cannot send a heartbeat: %s", error)
        if isinstance(error, PermissionDenied):
            # A worker id belongs to the access key that first used it. If that key was replaced,
            # heartbeats with the old id are refused, so continue under a new id.
            self._worker.id = self._new_id()
        self._last_sent_status, self._failing = None, True
        if self._login and self._login.should_exit_after_failure(error, self._clock.elapsed()):
            self._run.stop_with_error(error)

    def _send(self, running: list[RunningJob], *, draining: bool, stopped: bool) -> None:
        worker = WorkerReport(
            id=self._worker.id,
            host=self._host,
            pid=os.getpid(),
            version=__version__,
            queues=[*self._run.lanes],
            capacity=sum(group.capacity for group in self._run.groups),
            busy=self._run.running.total(),
            memory_bytes=self._memory_bytes(),
            running=running,
            problem=self._problem(),
            process_mark=self._process_mark,
        )
        requested_at = self._clock.elapsed()
        reply = self._mq.do(
            Heartbeat(
                worker=worker,
                draining=draining,
                stopped=stopped,
                batch=self._samples_serial,  # a batch of samples, not of claims
                samples=self._unconfirmed_samples,
            )
        )
        self._unconfirmed_samples = []
        # Correct `epoch_ms`. The store read its clock (`now_ms`) after we sent the request and
        # before we got the response, which gives a lower and an upper bound.
        lowest, highest = reply.now_ms - self._clock.elapsed(), reply.now_ms - requested_at
        self._worker.epoch_ms = min(max(self._worker.epoch_ms, lowest), highest)
        if reply.drain and not draining:
            log.info("stopping: a drain of this worker was requested")
            self._run.stop()

    def _problem(self) -> str:
        """Returns why the worker cannot run jobs, or "" if any of its processes can."""
        problems = [group.unavailable_reason for group in self._run.groups]
        return problems[0][:_MAX_PROBLEM_CHARS] if all(problems) else ""

    def _aggregate(self) -> None:
        """Adds the recorded attempts to the samples, one for each queue and task."""
        samples, take = self._samples, self._new_attempts.popleft
        # Count equal entries first: under load, most attempts have identical timings.
        attempt_counts = Counter([take() for _ in range(len(self._new_attempts))])
        for (queue, task, failed, waited, ran), count in attempt_counts.items():
            if (sample := samples.get((queue, task))) is None:
                # Beyond `MAX_TASKS`, all further tasks share one sample.
                key = (
                    (queue, task[:MAX_TASK_CHARS])
                    if len(samples) < MAX_TASKS
                    else (OTHER_TASKS_NAME, OTHER_TASKS_NAME)
                )
                sample = samples.setdefault(key, TaskSample(queue=key[0], task=key[1]))
            sample.failed += count if failed else 0
            sample.succeeded += 0 if failed else count
            _add_to_histogram(sample.running, ran, count)
            _add_to_histogram(sample.waiting, waited, count)

    def _running_jobs(self) -> list[RunningJob]:
        """Returns the running jobs, oldest first, up to MAX_RUNNING."""
        started = [
            (began, pid, batch, message)
            for pid, batches in self._run.processes().items()
            for batch in batches
            if (began := batch.began_at) is not None
            for claim in batch.claims
            if (message := claim.message).seq_number  # 0 if the claim has just finished
        ]
        started.sort(key=lambda each: each[0])
        return [
            RunningJob(
                queue=message.queue,
                seq_number=message.seq_number,
                job_id=message.job_id,
                task=message.subject[:MAX_TASK_CHARS],
                delivery_count=message.delivery_count,
                # The attempt's number, or 0 if the task has no attempt limit of its own.
                number=message.failure_count + 1 if batch.max_attempts else 0,
                max_attempts=batch.max_attempts,
                pid=pid,
                started_at_ms=max(began + self._worker.epoch_ms, 0),
                waited_ms=waited_ms(batch, message),
            )
            for began, pid, batch, message in started[:MAX_RUNNING_JOBS_PER_HEARTBEAT]
        ]

    def _memory_bytes(self) -> int:
        import psutil  # imported late, to keep the import of a handler's module fast

        total = 0
        for pid in {os.getpid(), *self._run.processes()}:
            with suppress(psutil.Error):
                total += psutil.Process(pid).memory_info().rss
        return total


def _add_to_histogram(histogram: TimeHistogram, ms: int | None, number: int) -> None:
    if ms is None:
        return
    bucket = bisect_left(HISTOGRAM_BOUNDS_MS, ms, 0, _LAST_BUCKET)
    histogram.buckets[bucket] = histogram.buckets.get(bucket, 0) + number
    histogram.sum_ms += ms * number
