"""The entry points of the supervisor, the worker's process whose children run the handlers.

`start_child` starts the first child, which reports the application's queues. `Supervisor.run` then
runs the dispatcher (a `Dispatcher`), which receives messages for all children.
"""

from __future__ import annotations

import gc
import selectors
import time
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from mqlite.clock import SystemClock
from mqlite.errors import MqliteError, Unavailable
from mqlite.receiver.dispatcher.run_loop import Dispatcher
from mqlite.receiver.dispatcher.timers import Timer
from mqlite.receiver.frontend.shutdown import run_with_watchdog_on_this_thread
from mqlite.receiver.logins import LOGIN_RETRY_MS, LoginRefusalTracker
from mqlite.receiver.reports import Counts, log
from mqlite.supervisor import protocol
from mqlite.supervisor.child_selector import ChildSelector
from mqlite.supervisor.children import ChildHandle, ChildOptions
from mqlite.supervisor.log_relay import LogRelay
from mqlite.supervisor.monitor import Monitor
from mqlite.supervisor.pool import ChildPool, CrashedMessageKeys, SharedByPools
from mqlite.supervisor.processes import describe_exit

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_POLL_S: Final = 0.2
_EXIT_S: Final = 10
"""How long `stop_unused_child` waits for a child to exit before it kills the child."""
_GC_THRESHOLD: Final = 50_000


class StartFailed(MqliteError):
    """A child has ended before it was ready."""


def start_child(options: ChildOptions, relay: LogRelay, *, worker_is_running: bool) -> ChildHandle:
    """Starts a child and waits until it is ready. Retries while the database is locked. Raises
    StartFailed.

    `joins` is true if the worker is already running; the child then leaves the stored schedules
    unchanged. `relay` holds the supervisor's log records until a child can write them.
    """
    while True:
        try:
            return _start_child(options, relay, worker_is_running)
        except Unavailable as error:
            log.warning("waiting to start: %s", error)
            # No child is ready yet, so let the held log records go to stderr sooner.
            relay.shorten_hold(SystemClock().elapsed())


def _start_child(options: ChildOptions, relay: LogRelay, joins: bool) -> ChildHandle:
    try:
        child = ChildHandle(options, SystemClock().elapsed(), joins_running_worker=joins)
    except OSError as error:
        raise StartFailed(f"cannot start a process: {error}") from None
    try:
        _wait_for_hello(child, relay)
    except BaseException:
        child.process.kill()
        child.process.close()
        raise
    return child


def _wait_for_hello(child: ChildHandle, relay: LogRelay) -> None:
    with selectors.DefaultSelector() as selector:
        selector.register(child.process.socket, selectors.EVENT_READ)
        while True:
            child.flush()
            # No child is ready to take log records. This call only writes to stderr those records
            # that have waited too long.
            relay.offer_held_records((), SystemClock().elapsed())
            selector.select(_POLL_S)
            code = child.process.poll()
            for message in child.read():
                if isinstance(message, protocol.Failed):
                    if message.unavailable == "database_locked":
                        raise Unavailable(message.reason, reason=message.unavailable)
                    raise StartFailed(message.reason)
                if isinstance(message, protocol.Hello):
                    child.hello = message
                    child.mark_ready(SystemClock().elapsed())  # marks the child as ready
                    return
            if code is not None:
                raise StartFailed(f"the worker's process {describe_exit(code)} as it started")
            # A closed socket makes `select` return at once, so sleep while the child exits.
            if not child.connected:
                time.sleep(_POLL_S / 10)


def stop_unused_child(child: ChildHandle) -> None:
    """Ends a child from `start_child` that no `ChildPool` has taken over."""
    child.send(protocol.Exit())
    until = time.monotonic() + _EXIT_S
    while child.process.poll() is None and time.monotonic() < until:
        time.sleep(_POLL_S / 10)
    child.process.kill()
    child.process.close()


class Supervisor:
    """Keeps `processes` children running.

    If `processes` is None there is one child, and a handler that calls `workers.stop()` stops the
    whole worker. Otherwise it stops only its own process.
    """

    def __init__(self, options: ChildOptions, processes: int | None, relay: LogRelay) -> None:
        self._relay = relay
        self._options = options
        self._processes = processes
        self._runs: list[Dispatcher] = []
        self._offenders: CrashedMessageKeys = {}
        """The messages that have crashed a child, and therefore run in a process of their own."""

    def run(
        self,
        mq: BaseMQ,
        first: ChildHandle,
        adopt_connection_settings: Callable[[Any], bool],
        show_status: Callable[[], float] | None = None,
    ) -> bool:
        """Runs until a signal or a permanent error. Returns whether every handler finished, or
        raises the error.

        `first` is the child from `start_child`. If a later child declares other handlers, this
        raises Redeclared, and can be called again with a new child.

        `adopt_connection_settings` is called with each new child's connection settings. It makes the supervisor use
        that child's credentials, and returns False if the child uses another database.

        `show_status` is called periodically to display the status, and returns the number of seconds
        until its next call.
        """
        assert first.hello is not None
        assert first.ready_at is not None
        # Collect garbage less often. With the default settings, collections would take a sixth of
        # the time needed to drain a queue. This is safe, because the supervisor holds only mqlite's
        # own objects, which form few cycles.
        gc.freeze()
        gc.set_threshold(_GC_THRESHOLD)
        start_ms = first.ready_at - first.started_at
        # If the database refuses the login, only a new child can read new credentials. So before
        # giving up, allow enough time for a few children to start.
        login = LoginRefusalTracker(LOGIN_RETRY_MS + 3 * start_ms)
        selector = ChildSelector()
        shared = SharedByPools(
            self._offenders,
            self._stop,
            selector,
            self._relay,
            login,
            adopt_connection_settings,
            start_ms,
        )
        # The dispatcher sleeps on its `wakeup_event`. That is the selector, so a child's report wakes it.
        pools = [ChildPool(mq, first.hello, shared) for _ in range(self._processes or 1)]
        run = Dispatcher(
            mq, [p.group for p in pools], wait_for_queues=True, login=login, wakeup_event=selector
        )
        self._runs.append(run)
        monitors = []
        for pool in pools:
            pool.dispatcher = run
            monitor = Monitor(pool, self._options, mq.clock, first if pool is pools[0] else None)
            pool.monitor = monitor
            monitors.append(monitor)
        if show_status is not None:
            timer: Timer = run.watchdog.add(
                lambda now: timer.schedule_within_seconds(show_status())
            )
            timer.wake()
        try:
            return run_with_watchdog_on_this_thread(
                run
            )  # starts the dispatcher, and waits for its end
        finally:
            for monitor in monitors:
                monitor.close()

    def _stop(self, abandon: bool) -> None:
        """Handles a handler's call of `workers.stop()` or `workers.abandon()`."""
        if self._processes is None:
            run = self._runs[-1]
            run.abandon() if abandon else run.stop()

    @property
    def counts(self) -> dict[str, Counts]:
        """The number of messages so far, by queue and outcome."""
        totals: dict[str, Counter[str]] = {}
        for group in [group for run in self._runs for group in run.groups]:
            for queue, lane in group.lanes.items():
                counts = msgspec.structs.asdict(lane.reporter.counts)
                totals.setdefault(queue, Counter()).update(counts)
        return {queue: Counts(**total) for queue, total in totals.items()}

    @property
    def running(self) -> Counter[str]:
        return self._runs[-1].running if self._runs else Counter()
