"""The code of a child process, which runs handlers for the messages that the supervisor sends and
reports each outcome. The two processes exchange *frames* (see `protocol`) over a socket.

Each handler call gets a *batch* of *claims* (leased messages). In this file a *job* is such a
batch, identified by its *ticket*: the index of its record in `slots`, the memory that both
processes share. A claim is identified by its lock token, `claim.lease[1]`. To *settle* a message is
to end its delivery, for example by completing it. A *lane* holds the settings and state of one
queue.
"""

from __future__ import annotations

import _thread
import asyncio
import os
import queue
import socket
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar, cast

from mqlite.api.messages import BaseMessage
from mqlite.clock import Clock, SystemClock
from mqlite.errors import Unavailable
from mqlite.receiver import reconciler
from mqlite.receiver.attempts import describe_exception
from mqlite.receiver.frontend.shutdown import SIGNAL_POLL_S, catch_stop_signals
from mqlite.receiver.frontend.workers import Workers
from mqlite.receiver.handlers import LocalExecutor, current_batch
from mqlite.receiver.logins import is_login_refusal
from mqlite.receiver.outcomes import Complete, HandlerResult, Outcome
from mqlite.receiver.reports import log
from mqlite.receiver.state import Batch, Claim, ClaimState
from mqlite.receiver.tracebacks import describe_failure, location_of
from mqlite.runtime.locks import new_lock
from mqlite.runtime.threads import new_daemon_thread
from mqlite.supervisor import processes, protocol
from mqlite.supervisor.log_relay import log_relayed_records
from mqlite.supervisor.protocol import Declared, FrameDecoder, ToChild, ToSupervisor
from mqlite.supervisor.slots import SharedBatchSlots

P = ParamSpec("P")
T = TypeVar("T")

_clock: Final = SystemClock()


class SupervisorLink:
    """The child's end of the socket to the supervisor.

    If the socket closes, the child kills itself, because its leases would no longer be renewed or
    settled.
    """

    def __init__(self) -> None:
        self._socket = socket.socket(fileno=int(os.environ.pop(processes.SOCKET_ENV_VAR)))
        self._socket.set_inheritable(False)
        self._socket.settimeout(None)
        self._pid = os.getpid()
        self._send_lock = new_lock()
        self.incoming_frames = self._read()
        self.launch = cast(protocol.Launch, next(self.incoming_frames))
        # If a job forks, the fork must close the socket, or the supervisor would not see it close
        # when this process ends.
        if sys.platform != "win32":
            os.register_at_fork(after_in_child=lambda: self._socket.close())

    def reopen(self) -> None:
        """Recreates the socket and the lock. Call this after importing the application, which may
        have let gevent replace their classes with cooperative ones."""
        self._socket = socket.socket(fileno=self._socket.detach())
        self._socket.settimeout(None)
        self._send_lock = new_lock()

    @property
    def is_in_forked_process(self) -> bool:
        """Whether this is a process that a job has forked, and not the child itself."""
        return os.getpid() != self._pid

    def send(self, message: ToSupervisor) -> None:
        """Sends a frame immediately.

        Buffering is not safe: the next job might crash the process, or hold the GIL so that no
        other thread could flush the buffer.
        """
        if self.is_in_forked_process:
            return
        data = protocol.encode_frame(message)
        try:
            with self._send_lock:
                self._socket.sendall(data)
        except OSError:
            processes.kill_own_process_group()

    def _read(self) -> Iterator[ToChild]:
        frames: FrameDecoder[ToChild] = FrameDecoder(ToChild)
        with suppress(OSError):
            while data := self._socket.recv(protocol.READ_BYTES):
                yield from frames.feed(data)
        processes.kill_own_process_group()


class _Job(Batch):
    """A batch, with what the child needs to track it."""

    __slots__ = ("futures", "threads", "ticket")

    ticket: int
    threads: int
    """The number of threads in the process when the handler started."""
    futures: set[Future[Any]]
    """The handler's `to_thread` calls that have not finished."""


class _ChildClaim(Claim):
    """A claim whose lease the supervisor renews.

    When a handler settles the message itself, `try_begin_settlement` is called first, and then `confirm_settlement` on success
    or `abort_settling` on failure. Each of them notifies the supervisor.
    """

    child: Child
    ticket: int

    def __init__(self, message: BaseMessage, clock: Clock) -> None:
        super().__init__(message, _clock)  # deadlines use the system clock, like the supervisor's

    @property
    def draining(self) -> bool:
        return self.child.slots.draining

    def is_lost_at(self, now: int) -> bool:
        if now >= self.deadline and self.state is ClaimState.HELD:
            # The supervisor might have renewed the lease meanwhile.
            self.deadline = self.child.slots.lease_deadline(self.ticket)
        return super().is_lost_at(now)

    def try_begin_settlement(self) -> bool:
        if held := super().try_begin_settlement():
            self.child.link.send(protocol.SettlingFrame(self.ticket, self.lease[1]))
        return held

    def confirm_settlement(self) -> None:
        outcome = protocol.encode_outcome(self.outcome)
        self.child.link.send(protocol.SettledFrame(self.lease[1], outcome, self.is_dead_lettered))
        super().confirm_settlement()

    def abort_settling(self) -> None:
        self.child.link.send(protocol.SettledFrame(self.lease[1], None, self.is_dead_lettered))
        super().abort_settling()


class _ChildExecutor(LocalExecutor):
    """Runs the handlers, and notices when one has forked or was refused by the database."""

    listener: Child

    def finish_attempt(self, batch: Batch, decided: Sequence[HandlerResult]) -> bool:
        # `decided` holds what the handler returned or raised for each message. If the handler
        # forked and has now returned in the forked process, end that process.
        if self.listener.link.is_in_forked_process:
            os._exit(_exit_status(decided[0]))
        if decided and isinstance(decided[0], Unavailable) and is_login_refusal(decided[0]):
            # The database has refused the login. Have this child replaced, because a new one reads
            # the current credentials.
            self.listener.stop_with_error(decided[0])
        return super().finish_attempt(batch, decided)


def _exit_status(result: HandlerResult) -> int:
    """Returns the exit status for a forked process whose handler ended with this result. The
    original process might wait for the fork and check its status, so this imitates how a Python
    program exits."""
    if isinstance(result, Outcome):
        return 0
    if isinstance(result, SystemExit) and isinstance(result.code, int | None):
        return (result.code or 0) & 0xFF
    log.error("a process that a handler forked has failed", exc_info=result)
    return 1


def _result_of(claim: Claim) -> bytes | None:
    return None if claim.result is None else bytes(claim.result)


class _TrackingExecutor(ThreadPoolExecutor):
    """The event loop's default executor, which records the calls that each job submits.

    Canceling a task does not stop what it passed to `to_thread`, so the supervisor must learn that
    such work is still running.
    """

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future = super().submit(fn, *args, **kwargs)
        if isinstance(job := current_batch.get(), _Job):
            job.futures.add(future)
            future.add_done_callback(job.futures.discard)
        return future


class Child:
    """Connects this process's executor, which runs the handlers, to the supervisor. The executor
    calls `began`, `ended`, `submit_outcomes` and `stop_with_error` (see `AttemptListener`).

    `store` describes how to open the database, and is sent to the supervisor.
    """

    def __init__(self, link: SupervisorLink, workers: Workers, store: Any) -> None:
        self.link = link
        link.reopen()
        self.slots = SharedBatchSlots(link.launch.memory)
        self.slots.close_descriptor()
        self._workers = workers
        self._store = store
        self._handlers = {
            queue_handler.lane.queue: queue_handler for queue_handler in workers.prepare()
        }
        self._jobs: dict[int, _Job] = {}
        """The jobs that have not been reported on yet, by ticket."""
        self._retired = False
        """Whether this child has stopped starting jobs, because it is to be replaced or stopped."""
        self._memory_bytes = 0
        """The memory that this process used at the latest measurement."""
        self._log_offers: queue.SimpleQueue[protocol.LogRecords] = queue.SimpleQueue()

    def serve(self, mq: Any) -> None:
        """Run plain functions until the supervisor says to exit."""
        ended = threading.Event()
        with self._workers.hooks.lifespan(), catch_stop_signals(self._on_stop_signal):
            self._start_serving(
                _ChildExecutor(
                    [*self._handlers.values()], self._workers.pool, mq, None, _ChildClaim
                ),
                ended.set,
            )
            while not ended.wait(SIGNAL_POLL_S):
                pass

    async def serve_async(self, mq: Any) -> None:
        """Like `serve`, but with an event loop for coroutine functions."""
        loop, ended = asyncio.get_running_loop(), asyncio.Event()
        loop.set_default_executor(_TrackingExecutor(thread_name_prefix="asyncio"))
        async with self._workers.hooks.lifespan_async():
            with mq.blocking() as sync_mq, catch_stop_signals(self._on_stop_signal):
                executor = _ChildExecutor(
                    [*self._handlers.values()], self._workers.pool, sync_mq, mq, _ChildClaim
                )
                self._start_serving(executor, partial(loop.call_soon_threadsafe, ended.set))
                await ended.wait()

    def _start_serving(self, executor: _ChildExecutor, request_exit: Callable[[], object]) -> None:
        """Tells the supervisor that this child is ready, and starts the threads that handle its
        frames."""
        self._executor = executor
        executor.listener = self
        self._workers.attach(self)
        reconciler.set_suspended(False)  # allow the application to update stored schedules again
        self._memory_bytes = processes.resident_memory_bytes(os.getpid())
        queues = [
            Declared.from_settings(
                getattr(worker, "__qualname__", "a handler"),
                self._handlers[worker.queue].lane.settings,
                routed=worker.routed,
            )
            for worker in self._workers
        ]
        new_daemon_thread(self._write_logs, "mqlite supervisor log").start()
        self.link.send(protocol.Hello(os.getpid(), queues, self._workers.pool, self._store))
        new_daemon_thread(partial(self._listen, request_exit), "mqlite supervisor link").start()

    def _listen(self, request_exit: Callable[[], object]) -> None:
        """Handles the supervisor's frames for as long as the process lives."""
        try:
            for frame in self.link.incoming_frames:
                if isinstance(frame, protocol.Exit):
                    request_exit()
                else:
                    self._handle(frame)
        except BaseException:  # for example, a thread could not be started
            log.exception("cannot take work from the supervisor")
            os._exit(1)

    def _write_logs(self) -> None:
        """Logs the records that the supervisor relays.

        This has its own thread, because a log handler may be slow, or locked by a job that hangs.
        """
        while True:
            self.link.send(protocol.Logged(log_relayed_records(self._log_offers.get())))

    def _handle(self, frame: ToChild) -> None:
        match frame:
            case protocol.StartJobs(queue, jobs, worker):
                self._handlers[queue].lane.worker_stamp = worker
                self._executor.start([self._new_job(queue, *job) for job in jobs])
            case protocol.Revoke(tickets):
                revoked = [job for ticket in tickets if (job := self._jobs.get(ticket))]
                for batch in self._executor.withdraw_unstarted(revoked):
                    self.submit_outcomes(batch, [])
            case protocol.LostFrame(ticket, token, canceled) if job := self._jobs.get(ticket):
                for claim in job.claims:
                    if claim.lease[1] == token:
                        claim.cancel() if canceled else claim.mark_lost()
            case protocol.TimeOut(ticket) if job := self._jobs.get(ticket):
                self._time_out(job)
            case protocol.JudgeFrame(queue, ticket, messages, error):
                # The attempt has failed in another child. End it here with that error, without
                # calling the handler, so that the application's retry rules choose the outcome.
                job = self._new_job(queue, ticket, messages)
                results = [protocol.decode_error(error)] * len(messages)
                self._run_callback(partial(self._executor.finish_attempt, job, results))
            case protocol.Report(queue, error, fields):
                lane = self._handlers[queue].lane
                failed_message = None
                if fields is not None:
                    [claim] = self._executor.make_claims(lane, [protocol.decode_message(fields)])
                    claim.mark_lost()  # `on_error` can read the message, but not settle it
                    failed_message = claim.message
                self._run_callback(
                    partial(
                        lane.reporter.call_on_error, protocol.decode_error(error), failed_message
                    )
                )
            case protocol.LogRecords():
                self._log_offers.put(frame)
            case protocol.CutOff():
                self._executor.interrupt_for_shutdown([*self._jobs.values()])

    def _time_out(self, job: _Job) -> None:
        """Interrupts a handler that has timed out, and tells the supervisor where it hangs."""
        # The job is starved if it cannot run because another task occupies the event loop.
        if self._executor.is_starved(job):
            self.slots.mark_event_loop_blocked(job.ticket)
        blocker, error = self._describe_blocker(job), self._executor.timeout_error(job)
        hung_at = describe_failure(error, with_traceback=job.lane.settings.tracebacks)
        job.forced_error = error
        self._executor.interrupt(job)
        self.link.send(protocol.HungAt(job.ticket, hung_at, blocker))

    def _describe_blocker(self, job: _Job) -> str:
        """Describes the other job that keeps `job` from running by occupying the event loop.
        Returns "" if there is none."""
        other = self._executor.batch_running_on_loop()
        if other is None or not self.slots.was_event_loop_blocked(job.ticket):
            return ""
        return f"{other.claims[0]} at {location_of(self._executor.timeout_error(other))}"

    def _run_callback(self, call: Callable[[], object]) -> None:
        """Runs an application callback in a new thread, so that it cannot delay the supervisor's
        next frame."""
        new_daemon_thread(call, "mqlite callback").start()

    def _new_job(self, queue: str, ticket: int, messages: list[protocol.EncodedMessage]) -> _Job:
        lane = self._handlers[queue].lane
        claims = self._executor.make_claims(lane, [*map(protocol.decode_message, messages)])
        for claim in cast("list[_ChildClaim]", claims):
            claim.child, claim.ticket = self, ticket
        job = self._jobs[ticket] = _Job(lane, claims, 0)
        job.ticket, job.threads, job.futures = ticket, 0, set()
        return job

    def begin_attempt(self, batch: Batch) -> bool:
        """Records the handler's start in shared memory. Returns False if the handler must not
        run."""
        job, now = cast(_Job, batch), _clock.elapsed()
        claims = [claim for claim in job.claims if not claim.is_lost_at(now)]
        if not claims or self._retired:
            return False
        job.threads = threading.active_count()
        if self.link.launch.max_memory:
            self.slots.set_memory_bytes_at_start(job.ticket, self._memory_bytes)
        if not self.slots.try_record_start(
            job.ticket, now, job.timeout_ms, job.at_most_once, job.max_attempts
        ):
            return False
        job.began_at, job.claims = now, claims
        return True

    def end_attempt(self, batch: Batch) -> bool:
        """Records the handler's end. Returns True, so that the executor calls `submit_outcomes` next."""
        batch.ended_at_ms = _clock.elapsed()
        if batch.forced_error is not None:
            for claim in batch.claims:
                # At the timeout, the claim was marked as interrupted, which forbids settling it.
                # Clear that mark, so that the failure is reported as the claim's outcome.
                claim.set_taken_from_handler(False)
        return True

    def submit_outcomes(self, batch: Batch, outcomes: Sequence[tuple[Claim, Outcome]]) -> None:
        """Reports a batch's outcomes to the supervisor, which settles the messages. Without
        outcomes, the batch is reported as skipped."""
        job = cast(_Job, batch)
        if memory_limit := self.link.launch.max_memory:
            self._memory_bytes = processes.resident_memory_bytes(os.getpid())
            if self._memory_bytes > memory_limit:
                self._retire("it uses more than --max-memory-per-child")
        del self._jobs[job.ticket]
        report = self._build_report(job, outcomes) if outcomes else protocol.Skipped(job.ticket)
        for claim, outcome in outcomes:
            job.lane.reporter.increment_count(
                (claim.outcome if claim.settled else outcome).counted_as
            )
        for claim in job.claims:
            # Code that outlives the handler must not settle the message any more, because the
            # ticket will be reused for another job.
            claim.set_taken_from_handler(job.forced_error is not None)
            claim.hand_over_to_supervisor()
        fits_shared_memory = type(report) is protocol.Completed and report.result is None
        if not (
            fits_shared_memory and self.slots.try_report_completion(job.ticket, job.ended_at_ms)
        ):
            self.link.send(report)
        for claim in job.claims:
            claim.clear_references()

    def _build_report(self, job: _Job, outcomes: Sequence[tuple[Claim, Outcome]]) -> ToSupervisor:
        """Builds the report of an attempt, using the compact `Completed` where possible."""
        claim, outcome = outcomes[0]
        needs_full_report = (
            job.lane.settings.batch or claim.reply or job.forced_error is not None or claim.canceled
        )
        if (
            isinstance(outcome, Complete)
            and claim.state is ClaimState.HELD
            and not needs_full_report
        ):
            return protocol.Completed(job.ticket, job.ended_at_ms, _result_of(claim))
        results = [
            protocol.Result(
                claim.lease[1],
                protocol.encode_outcome(outcome),
                _result_of(claim),
                claim.reply,
                claim.exception_details,
            )
            for claim, outcome in outcomes
        ]
        # Report whether the handler has left threads running. The thread count shows that only if
        # no other job is here, because an additional thread could belong to that job.
        more_threads = not self._jobs and threading.active_count() > job.threads
        return protocol.DoneFrame(
            job.ticket, job.ended_at_ms, results, bool(job.futures or more_threads)
        )

    def stop_with_error(self, error: BaseException) -> None:
        self._retire(f"a handler raised {describe_exception(error)}")

    def _retire(self, reason: str) -> None:
        """Stops starting jobs, and asks the supervisor to replace this child."""
        if not self._retired:
            self._retired = True
            self.link.send(protocol.Retire(reason))

    def _on_stop_signal(self) -> None:
        # Use a new thread, because the thread that the signal interrupted may hold the send lock.
        _thread.start_new_thread(self._retire, ("it was sent a signal to stop",))

    @property
    def running(self) -> Counter[str]:
        return Counter(job.lane.queue for job in [*self._jobs.values()] if job.began_at is not None)

    def stop(self) -> None:
        self._retired = True
        self.link.send(protocol.StopWorker(abandon=False))

    def abandon(self) -> None:
        self._retired = True
        self.link.send(protocol.StopWorker(abandon=True))
