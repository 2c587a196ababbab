"""Reports a worker to its queue: that it is alive, what it runs, and how its attempts went.

Attempts are summed up in memory and written with the next heartbeat, so a job costs no write of its own.
"""

from __future__ import annotations

import os
import secrets
import socket
import threading
import time
from bisect import bisect_left
from collections import Counter, deque
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mqlite import __version__
from mqlite.activity import (
    BOUNDS_MS,
    HEARTBEAT_MS,
    MAX_RUNNING,
    MAX_TASK_CHARS,
    MAX_TASKS,
    OTHER,
    RunningJob,
    TaskSample,
    TimeHistogram,
    WorkerReport,
)
from mqlite.errors import Closed, MqliteError, PermissionDenied, Unsupported
from mqlite.receiver.attempt_reports import report_of, waited_ms
from mqlite.receiver.claims import Batch, Claim
from mqlite.receiver.lanes import WorkerStamp
from mqlite.receiver.logins import LoginWatch
from mqlite.receiver.process_marks import own_mark
from mqlite.receiver.replies import PREFIX as REPLIES
from mqlite.receiver.reports import log
from mqlite.requests.activity import Heartbeat
from mqlite.runtime.threads import daemon

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ
    from mqlite.receiver.dispatcher.run_loop import Run

_NEWS_S: Final = 1.0
"""How often it checks whether there is anything new to report."""
_FAILED: Final = {"completed": False, "abandoned": True, "rejected": True}
"""The outcomes that end an attempt."""
_MAX_PROBLEM_CHARS: Final = 500
_LAST_BUCKET: Final = len(BOUNDS_MS) - 1


class Heartbeats:
    """One thread for a worker, which may have several dispatchers. It stops them when it is told to
    drain. A heartbeat that fails ends the worker only if `login` gives up."""

    def __init__(self, mq: BaseMQ, login: LoginWatch | None = None) -> None:
        self.login = login
        self._mq = mq
        self._clock = clock = mq.clock
        self._host = socket.gethostname().encode(errors="replace").decode()
        self._worker = WorkerStamp(self._new_id(), clock.now() - clock.elapsed())
        self._supported = True
        self._mark = ""
        self._runs: list[Run] = []
        self._live: set[Run] = set()
        self._lock = threading.Lock()
        self._ended: deque[tuple[str, str, bool, int | None, int | None]] = deque()
        self._samples: dict[tuple[str, str], TaskSample] = {}
        self._unconfirmed: list[TaskSample] = []
        self._batch = 0
        self._stop = threading.Event()
        self._thread = daemon(self._run, "mqlite heartbeats")

    def _new_id(self) -> str:
        name = "".join(c for c in self._host if c.isascii() and c.isprintable())[:100]
        return f"{name}:{os.getpid()}:{secrets.token_hex(3)}"

    def add(self, run: Run) -> None:
        """Before any of them starts."""
        self._runs.append(run)
        self._live.add(run)
        for lane in run.lanes.values():
            lane.worker = self._worker
        if all(queue.startswith(REPLIES) for queue in run.lanes):  # `mq.call` is no worker
            self._supported = False

    def start(self) -> None:
        with self._lock:
            if self._supported and self._thread.ident is None:
                self._thread.start()

    def leave(self, run: Run, timeout: float) -> None:
        """The last dispatcher to end waits for the final heartbeat."""
        with self._lock:
            self._live.discard(run)
            if self._live:
                return
        self._stop.set()
        if self._thread.ident is not None:
            self._thread.join(timeout)

    def record(self, batch: Batch, claim: Claim) -> None:
        """Note an attempt that has ended with `claim.outcome`, and give the claim its report."""
        failed = _FAILED.get(claim.outcome.counted_as)
        if batch.began is None or not self._supported:
            return
        message, ended = claim.message, batch.ended or self._clock.elapsed()
        if failed is None:  # it is in a job's history, but in no statistics
            if message.job_id:
                claim.attempt = report_of(batch, message, ended, None)
            return
        if failed or message.job_id:
            report = claim.attempt = report_of(batch, message, ended, claim.raised)
            waited, ran = report.waited_ms, report.ran_ms
        else:
            waited, ran = waited_ms(batch, message), max(ended - batch.began, 0)
        self._ended.append((claim.queue, message.subject, failed, waited, ran))

    def _run(self) -> None:
        self._mark = own_mark()
        told: object = None
        due, failing = 0.0, False
        while True:
            last = self._stop.is_set()
            self._sum_up()
            running, draining = self._running(), any(run.stopping for run in self._runs)
            news = (
                [(job.seq_number, job.delivery_count) for job in running],
                draining,
                self._problem(),
            )
            if last or self._samples or news != told or time.monotonic() >= due:
                try:
                    if last and self._unconfirmed:
                        self._send(running, draining=True, stopped=False)
                    self._send(running, draining=draining, stopped=last)
                    told, due, failing = (
                        news,
                        time.monotonic() + HEARTBEAT_MS / 1000 - _NEWS_S,
                        False,
                    )
                    if self.login is not None:
                        self.login.accepted()
                except (Unsupported, Closed):  # an older broker, or the end
                    self._supported = False
                    return
                except MqliteError as error:
                    if not failing:  # claims report an outage already
                        log.debug("cannot send a heartbeat: %s", error)
                    if isinstance(error, PermissionDenied):
                        # The id belongs to another credential, as after a key rotation.
                        self._worker.id = self._new_id()
                    told, failing = None, True
                    if self.login and self.login.gives_up(error, self._clock.elapsed()):
                        for run in self._runs:
                            run.fail(error)
            if last:
                return
            self._stop.wait(_NEWS_S)

    def _send(self, running: list[RunningJob], *, draining: bool, stopped: bool) -> None:
        if not self._unconfirmed:  # otherwise that batch again, which is counted once
            self._unconfirmed, self._samples = [*self._samples.values()], {}
            self._batch += 1
        worker = WorkerReport(
            id=self._worker.id,
            host=self._host,
            pid=os.getpid(),
            version=__version__,
            queues=[*self._runs[0].lanes],
            capacity=sum(run.capacity for run in self._runs),
            busy=sum(run.running.total() for run in self._runs),
            memory_bytes=self._memory(),
            running=running,
            problem=self._problem(),
            process_mark=self._mark,
        )
        asked = self._clock.elapsed()
        reply = self._mq.do(
            Heartbeat(
                worker=worker,
                draining=draining,
                stopped=stopped,
                batch=self._batch,
                samples=self._unconfirmed,
            )
        )
        self._unconfirmed = []
        # The store read its clock between the request and the response.
        earliest, latest = reply.now_ms - self._clock.elapsed(), reply.now_ms - asked
        self._worker.epoch_ms = min(max(self._worker.epoch_ms, earliest), latest)
        if reply.drain and not draining:
            log.info("stopping: a drain of this worker was requested")
            for run in self._runs:
                run.stop()

    def _problem(self) -> str:
        """Empty while any dispatcher can run jobs."""
        problems = [run.problem for run in self._runs]
        return problems[0][:_MAX_PROBLEM_CHARS] if all(problems) else ""

    def _sum_up(self) -> None:
        samples, take = self._samples, self._ended.popleft
        # In a busy second most attempts have the same times as others.
        ended = Counter([take() for _ in range(len(self._ended))])
        for (queue, task, failed, waited, ran), number in ended.items():
            if (sample := samples.get((queue, task))) is None:
                key = (queue, task[:MAX_TASK_CHARS]) if len(samples) < MAX_TASKS else (OTHER, OTHER)
                sample = samples.setdefault(key, TaskSample(queue=key[0], task=key[1]))
            sample.failed += number if failed else 0
            sample.succeeded += 0 if failed else number
            _count(sample.running, ran, number)
            _count(sample.waiting, waited, number)

    def _running(self) -> list[RunningJob]:
        """Those that have run longest, if there are too many."""
        found = [
            (began, pid, batch, message)
            for run in self._runs
            for pid, batches in run.processes().items()
            for batch in batches
            if (began := batch.began) is not None
            for claim in batch.claims
            if (message := claim.message).seq_number
        ]
        found.sort(key=lambda each: each[0])
        return [
            RunningJob(
                queue=message.queue,
                seq_number=message.seq_number,
                job_id=message.job_id,
                task=message.subject[:MAX_TASK_CHARS],
                delivery_count=message.delivery_count,
                number=batch.max_attempts and message.failure_count + 1,
                max_attempts=batch.max_attempts,
                pid=pid,
                started_at_ms=max(began + self._worker.epoch_ms, 0),
                waited_ms=waited_ms(batch, message),
            )
            for began, pid, batch, message in found[:MAX_RUNNING]
        ]

    def _memory(self) -> int:
        import psutil  # here, so that importing a handler's module does not wait for it

        total = 0
        for pid in {os.getpid(), *(pid for run in self._runs for pid in run.processes())}:
            with suppress(psutil.Error):
                total += psutil.Process(pid).memory_info().rss
        return total


def _count(histogram: TimeHistogram, ms: int | None, number: int) -> None:
    if ms is None:
        return
    bucket = bisect_left(BOUNDS_MS, ms, 0, _LAST_BUCKET)
    histogram.buckets[bucket] = histogram.buckets.get(bucket, 0) + number
    histogram.sum_ms += ms * number
