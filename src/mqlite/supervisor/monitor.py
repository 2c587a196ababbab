"""The thread that looks after a pool's children: it starts them, reads their reports, and ends them."""

from __future__ import annotations

import selectors
import socket
import threading
import time
from contextlib import suppress
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from mqlite.clock import Clock
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.claims import ClaimState
from mqlite.receiver.reports import log
from mqlite.runtime.threads import daemon
from mqlite.supervisor import protocol
from mqlite.supervisor.children import Assignment, ChildHandle, ChildOptions, lease_deadline
from mqlite.supervisor.crashes import describe_overdue, is_void
from mqlite.supervisor.processes import describe_exit, reap_orphans
from mqlite.supervisor.start_watch import StartWatch

if TYPE_CHECKING:
    from mqlite.supervisor.pool import ChildPool

_BUSY_MS: Final = 25
"""Between two checks of children that have work."""
_IDLE_MS: Final = 1000
_GATHER_S: Final = 0.001
_STALLED_MS: Final = 1000
"""A batch that a child has not begun for so long goes back to the queue."""
_UNRESPONSIVE_MS: Final = 10_000
_DISCONNECTED_MS: Final = 3000
"""A child that dies closes its socket a moment before it can be waited for."""
_EXIT_MS: Final = 10_000
"""For stop hooks, exit handlers, and threads that jobs have left behind."""
_HEALTHY_MS: Final = 10_000
_FIRST_PAUSE_MS: Final = 250
_LONGEST_PAUSE_MS: Final = 60_000
_UNAVAILABLE_PAUSE_MS: Final = 2000
_NEW_LOGIN_MS: Final = 3000
"""While the database refuses the login, a child of this age is replaced to read it again."""
_MOST_ISOLATED: Final = 4
_MOST_STARTING: Final = 2
_ISOLATED_IDLE_MS: Final = 1000


class Redeclared(Exception):
    """A new child has other handlers, options or another database than the first. The text says which."""


class Monitor:
    """All methods but `start`, `wake`, `kill_busy` and `stop` need the pool's lock."""

    def __init__(
        self, pool: ChildPool, options: ChildOptions, clock: Clock, first: ChildHandle | None
    ) -> None:
        self.children: list[ChildHandle] = []
        self.main = first
        self.killing_all = False
        self._pool = pool
        self._relay = pool.shared.relay
        self._starts = StartWatch(pool.shared.start_ms)
        self._options = options
        self._now = clock.elapsed
        self._selector = selectors.DefaultSelector()
        self._bell, self._ringer = socket.socketpair()
        self._ringer.setblocking(False)
        self._selector.register(self._bell, selectors.EVENT_READ)
        self._check_at = 0
        self._spawn_at = 0
        self._pause_ms = 0
        self._paused: bool | None = None
        self._polled: ChildHandle | None = None
        self._stopped = False
        self._replacing = False
        """Whether a child has been ready, so that further ones may load changed settings."""
        self._reaped = threading.Condition(pool.lock)
        self._thread = daemon(self._run, "mqlite children")
        if first is not None:
            self._add(first)
            self._greeted(first)

    def start(self) -> None:
        self._pause_claims()
        self._relay.wakers.append(self.wake)
        self._pump_log(self._now())
        self._thread.start()

    def wake(self) -> None:
        """Have the children checked now."""
        self._check_at = 0
        with suppress(OSError):
            self._ringer.send(b"!")

    def send(self, child: ChildHandle, message: protocol.ToChild) -> None:
        child.send(message)
        if child.unsent or self._check_at > self._now() + _BUSY_MS:
            self.wake()

    def retire(self, child: ChildHandle, reason: str, *, keep_work: bool = False) -> None:
        """It gets no more work. Unless it is to `keep_work`, it begins none either."""
        if not child.retired and not self._pool.run.stopping:
            log.info("replacing process %d: %s", child.process.pid, reason)
        child.retired = True
        if not keep_work:
            unstarted = self._pool.revoke([*child.assignments.values()])
            self._pool.put_back(unstarted, isolated=child.isolated)
        self.wake()

    def kill_busy(self) -> None:
        """Kill the children that still have work, and wait until they have ended."""
        with self._pool.lock:
            self.killing_all = True
            busy = [child for child in self.children if child.assignments]
            for child in busy:
                child.kill_by(0, "the worker is stopping")
            self.wake()
            self._reaped.wait_for(lambda: not {*busy} & {*self.children}, _EXIT_MS / 1000)
            self._pool.judge_overdue(NEVER)

    def stop(self) -> None:
        """Let all children exit, and wait for that."""
        self._stopped = True
        self.wake()
        self._thread.join()

    def _run(self) -> None:
        try:
            while self.children or not self._stopped:
                self._turn()
        except BaseException as error:
            log.exception("the supervisor has failed")
            self._pool.run.fail(error)
            self._pool.run.abandon()
            for child in self.children:
                child.process.kill()
                child.process.close()
            self.children.clear()
        finally:
            self._relay.wakers.remove(self.wake)
            for each in (self._selector, self._bell, self._ringer):
                each.close()

    def _turn(self) -> None:
        polled = self._polled
        if polled is not None:  # reading reports one by one would cost more than the jobs
            time.sleep(_GATHER_S)
        events = self._selector.select(0 if polled else max(self._check_at - self._now(), 0) / 1000)
        with self._pool.lock:
            if polled is not None:
                self._read(polled)
            for key, _ in events:
                if key.data is None:
                    self._bell.recv(4096)
                    self._check_at = 0
                else:
                    key.data.flush()
                    self._read(key.data)
            self._pump_log(now := self._now())
            if now >= self._check_at:
                self._check_all(now)
            self._pool.assign()
            self._pause_claims()
            for child in self.children:
                self._select(child)
            main = self.main
            self._polled = main if main is not None and _has_prefetched(main) else None
            for child in self.children:
                child.slots.set_polled(child is self._polled)

    def _pump_log(self, now: int) -> None:
        if self._relay.busy:
            self._relay.pump(sorted(self.children, key=lambda c: c is not self.main), now)

    def _pause_claims(self) -> None:
        if (paused := self.main is None or not self.main.available) != self._paused:
            self._paused = paused
            self._pool.run.pause(paused)

    def _select(self, child: ChildHandle) -> None:
        wanted = selectors.EVENT_READ | (selectors.EVENT_WRITE if child.unsent else 0)
        key = self._selector.get_map().get(child.process.socket)
        if key is not None and not child.connected:
            self._selector.unregister(child.process.socket)
        elif key is not None and key.events != wanted:
            self._selector.modify(child.process.socket, wanted, child)

    def _read(self, child: ChildHandle) -> None:
        pool = self._pool
        now, was_connected = self._now(), child.connected
        completed = [protocol.Completed(*each) for each in child.slots.finished()]
        for message in child.read():
            if isinstance(message, protocol.Logged):  # no sign that it can begin a job
                self._relay.responded(child, message.count)
                continue
            child.heard, child.stalled = now, False
            match message:
                case protocol.Completed():
                    completed.append(message)
                case protocol.DoneFrame():
                    self._done(child, message)
                case protocol.HungAt(ticket) if each := child.assignments.get(ticket):
                    pool.hung(each, message)
                case protocol.Skipped(ticket):
                    if (each := child.assignments.get(ticket)) is not None:
                        pool.unassign(each)
                        pool.put_back([each.batch], isolated=child.isolated)
                    child.slots.free(ticket)
                case protocol.SettlingFrame(ticket, token) if each := child.assignments.get(ticket):
                    for claim in each.batch.claims:
                        if claim.lease[1] == token and claim.hold():
                            child.settling[token] = claim
                case protocol.SettledFrame(token, outcome, dead) if token in child.settling:
                    claim = child.settling.pop(token)
                    if outcome is not None:
                        claim.outcome, claim.dead = protocol.outcome_of(outcome), dead
                    claim.become(ClaimState.HELD if outcome is None else ClaimState.SETTLED)
                case protocol.Hello():
                    child.hello = message
                    self._greeted(child)
                case protocol.Failed():
                    child.failure = message
                case protocol.Retire(reason):
                    self.retire(child, reason)
                case protocol.StopWorker(abandon):
                    pool.shared.stop_worker(abandon)
                    self.retire(child, "a handler has stopped it")
        if completed:
            child.last_ended = completed[-1].ended
            pool.completed(child, completed)
        if (was_connected and not child.connected) or (completed and child.retired):
            self._check_at = 0

    def _greeted(self, child: ChildHandle) -> None:
        assert child.hello is not None
        child.process.pid = child.hello.pid
        child.first_memory = child.process.memory()
        self._check_at = 0
        child.ready_at = self._now()
        if not child.isolated:
            self._starts.ready()
        change = ""
        if not child.hello.same_work(self._pool.hello):
            change = "declares other queues or options"
        elif self._replacing and not self._pool.shared.follow(child.hello.store):
            change = "uses another database"
        self._replacing = True
        if change:
            child.retired = True
            self._pool.run.fail(Redeclared(change))

    def _done(self, child: ChildHandle, report: protocol.DoneFrame) -> None:
        child.last_ended = report.ended
        if (each := child.assignments.get(report.ticket)) is not None:
            interrupted = each.batch.failure is not None or is_void(each.batch)
            if interrupted and each.verdict is None and self._left_work(each, report):
                each.report, each.end_by = report, 0  # nobody is left to ask
                self._check_at = 0
                return
            self._pool.done(each, report)
        child.slots.free(report.ticket)
        if child.retired and not child.assignments:
            self._check_at = 0

    def _left_work(self, each: Assignment, report: protocol.DoneFrame) -> bool:
        """Whether threads or processes of an interrupted handler may still run."""
        child = each.child
        took_s = (self._now() - child.slots.began(each.ticket)) / 1000
        alone = len(child.running()) == 1
        return report.leftover or (alone and child.process.has_descendants_since(took_s))

    def _check_all(self, now: int) -> None:
        for child in [*self.children]:
            if (code := child.process.poll()) is not None:
                self._reap(child, code, now)
            else:
                self._check(child, now)
        reap_orphans()
        self._check_login(now)
        if self.main is not None and self.main.retired:
            self.main = None
        self._check_starts(now)
        self._pool.judge_overdue(now)
        if not self._stopped and now >= self._spawn_at:
            self._spawn_missing(now)
        busy = any(
            c.assignments or c.retired or not (c.hello and c.connected) for c in self.children
        )
        waits = self._pool.waiting or self._pool.suspects or self.main is None or self._relay.busy
        # Resting between two jobs of a steady stream would cost a wake-up for each.
        recent = any(now - child.last_ended < _BUSY_MS for child in self.children)
        self._check_at = now + (_BUSY_MS if busy or waits or recent else _IDLE_MS)

    def _check_starts(self, now: int) -> None:
        run = self._pool.run
        if run.stopping or (self.main is not None and self.main.hello is not None):
            self._starts.ready()
            run.problem = ""
        else:
            run.problem = self._starts.problem(now)

    def _check_login(self, now: int) -> None:
        """Only a new child can read new credentials, and the old one needs them too."""
        main = self.main
        if self._pool.shared.login.since is None or main is None or main.hello is None:
            return
        if not main.retired and now - main.ready_at >= _NEW_LOGIN_MS:
            self.retire(main, "the database refuses the login")

    def _check(self, child: ChildHandle, now: int) -> None:
        self._read(child)  # it may have used the ring just as polling ended
        if self._pool.run.stopping:
            child.slots.note_drain()
        # Most quick jobs end before they are this old, and need no look.
        aged = [*takewhile(lambda each: now - each.sent >= _BUSY_MS, child.assignments.values())]
        for each in aged:
            self._pool.note_start(each)
            child.slots.extend(each.ticket, lease_deadline(each.batch))
            if each.end_by == NEVER and is_void(each.batch):
                each.end_by = now + each.batch.lane.settings.grace_ms
        running = child.running() if aged or child.retired or child.stalled else []
        if overdue := [each for each in running if each.is_overdue(now)]:
            self._end_overdue(child, overdue, [e for e in running if e not in overdue], now)
        elif child.has_overdue and not (self.killing_all or child.killed):
            child.kill_at = NEVER  # it has stopped after all, so the others need not be killed
        child.has_overdue = bool(overdue)
        if self._options.max_memory and running:
            self._check_memory(child, running, now)
        self._check_responsive(child, aged, running, now)
        idle = child.isolated and child.hello and now - child.heard > _ISOLATED_IDLE_MS
        if self._stopped or (idle and not child.assignments and not self._pool.suspects):
            child.retired = True
        needed = child.assignments or self._relay.needs(child, now, last=self._stopped)
        if child.retired and child.connected and not (needed or child.exiting):
            child.exiting = True
            child.kill_by(now + _EXIT_MS * (child.hello is not None), "it did not exit in time")
            child.send(protocol.Exit())
        if now >= child.kill_at and not child.killed:
            if child.hello is not None:
                log.warning("killing process %d: %s", child.process.pid, child.killed_for)
            child.killed = True
            child.process.kill()

    def _end_overdue(
        self, child: ChildHandle, overdue: list[Assignment], others: list[Assignment], now: int
    ) -> None:
        """A handler has not stopped within its grace period. The other jobs may finish, as at a shutdown."""
        reason = describe_overdue(child, overdue, now)
        if not child.retired or len(child.assignments) > len(overdue) + len(others):
            self.retire(child, reason)
        child.had_bystanders |= any(_goes_on(each, now) for each in others)
        if others and not child.has_overdue:
            daemon(partial(self._kill_if_locking, child, reason), "mqlite lock check").start()
        wait_ms = max((each.batch.lane.settings.drain_ms for each in others), default=0)
        if others or len(child.assignments) == len(overdue):
            child.kill_by(now + wait_ms, reason)

    def _kill_if_locking(self, child: ChildHandle, reason: str) -> None:
        """A job that hangs in a transaction blocks every writer of the file, its neighbors included."""
        if self._pool.is_write_locked():
            with self._pool.lock:
                if child.has_overdue:
                    child.kill_by(0, f"{reason}, and the database is locked")

    def _check_memory(self, child: ChildHandle, running: list[Assignment], now: int) -> None:
        """A child over the cap is replaced. It is killed only if its present jobs would exceed the cap in a
        new child, too."""
        cap = self._options.max_memory
        memory = child.process.memory()
        if memory <= cap:
            return
        if not child.retired:
            self.retire(child, "it uses more than --max-memory-per-child")
        needed = child.first_memory + memory - min(child.slots.memory(e.ticket) for e in running)
        if needed > cap:
            grace_ms = max(each.batch.lane.settings.grace_ms for each in running)
            child.suspicious = child.over_memory = True
            child.kill_by(
                now + (grace_ms if needed < 2 * cap else 0),
                f"it used {memory / 2**20:.1f} MiB of memory, and --max-memory-per-child is"
                f" {cap >> 20} MiB",
            )

    def _check_responsive(
        self, child: ChildHandle, aged: list[Assignment], running: list[Assignment], now: int
    ) -> None:
        """A job may keep the GIL, so that others cannot begin. Other workers can have those."""
        late = [e for e in aged if now - e.sent > _STALLED_MS and e.ticket in child.assignments]
        if batches := self._pool.revoke(late):
            child.stalled, child.heard = True, now
            self._pool.run.hand_back(batches)
        if child.stalled and not running and now - child.heard > _UNRESPONSIVE_MS:
            child.kill_by(now, "it does not respond")
        if not (child.connected or child.exiting or child.killed):
            child.suspicious = True
            child.kill_by(now + _DISCONNECTED_MS, "it has closed its connection to the supervisor")

    def _reap(self, child: ChildHandle, code: int, now: int) -> None:
        self._read(child)
        child.connected = False
        self._select(child)
        child.process.close()
        self.children.remove(child)
        self._relay.responded(child, 0)
        if child is self.main:
            self.main = None
        if not (child.exiting or child.killed) or (child.hello is None and not self._stopped):
            self._died(child, code, now)
        self._pool.child_ended(child, code)
        self._reaped.notify_all()

    def _died(self, child: ChildHandle, code: int, now: int) -> None:
        if child.hello is None:
            failure = child.failure or protocol.Failed(f"it {describe_exit(code)}")
            if failure.unavailable:  # not its fault: be back soon after the database is
                self._pause_ms = _UNAVAILABLE_PAUSE_MS // 2
            self._cannot_start(failure.reason, now)
            return
        if child.last_ended or child.running() or now - child.started > _HEALTHY_MS:
            self._pause_ms = 0
        else:
            self._back_off(now)
        text = "a process exited with code %d; restarting it in %g s; process %d %s"
        log.warning(text, code, self._pause_ms / 1000, child.process.pid, describe_exit(code))

    def _cannot_start(self, reason: str, now: int) -> None:
        self._back_off(now)
        text = "a process failed to start; retrying in %g s: %s"
        log.error(text, self._pause_ms / 1000, reason)
        self._relay.hurry(now)
        self._starts.failed(reason)
        pool = self._pool
        pool.run.hand_back([*pool.suspects, *(() if self.main else pool.waiting)])
        pool.suspects.clear()
        if self.main is None:
            pool.waiting.clear()

    def _back_off(self, now: int) -> None:
        self._pause_ms = min(max(2 * self._pause_ms, _FIRST_PAUSE_MS), _LONGEST_PAUSE_MS)
        self._spawn_at = now + self._pause_ms

    def _spawn_missing(self, now: int) -> None:
        pool = self._pool
        isolated = [child for child in self.children if child.isolated and not child.retired]
        spare = [child for child in isolated if not child.assignments]
        try:
            if self.main is None and (pool.verdicts or not pool.run.stopping):
                self.main = self._add(ChildHandle(self._options, now))
            if (
                len(spare) < min(len(pool.suspects), _MOST_STARTING)
                and len(isolated) < _MOST_ISOLATED
            ):
                self._add(ChildHandle(self._options, now, isolated=True))
        except OSError as error:
            self._cannot_start(str(error), now)

    def _add(self, child: ChildHandle) -> ChildHandle:
        self.children.append(child)
        self._selector.register(child.process.socket, selectors.EVENT_READ, child)
        return child


def _has_prefetched(child: ChildHandle) -> bool:
    last = next(reversed(child.assignments.values()), None)
    if last is None or child.slots.began(last.ticket):
        return False
    return len(child.assignments) > last.batch.lane.concurrency


def _goes_on(assignment: Assignment, now: int) -> bool:
    """Whether it is neither interrupted nor about to be."""
    batch = assignment.batch
    left_ms = (batch.began or now) + (batch.timeout_ms or NEVER) - now
    return assignment.end_by == NEVER and left_ms > _STALLED_MS
