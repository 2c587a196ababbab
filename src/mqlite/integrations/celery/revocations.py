"""Cancels the scheduled messages of revoked tasks.

Celery discards a revoked task when a worker receives it. But a task with an ETA stays in the
database until it is due, and by then the workers may have forgotten the revocation. So each worker
searches its queues for such tasks. The worker whose cancel succeeds reports the task. Making the
message due instead would hand it to any worker, even one that has missed the revocation.

No index has a task's id or stamps, so a search reads all scheduled messages. It therefore runs in
a thread, and serves all revocations so far. The reports run on the consumer's thread, because
Celery's event buffer and the application's signal handlers expect that.
"""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import wraps
from time import monotonic, sleep
from typing import Any, Final

from celery import bootsteps
from celery.utils.functional import maybe_list
from celery.utils.imports import symbol_by_name
from celery.worker import state as worker_state
from celery.worker.control import Panel

from mqlite.errors import NotFound, OutcomeUnknown
from mqlite.integrations.celery import envelope
from mqlite.integrations.celery.database import SharedDatabase, is_transient, logger
from mqlite.integrations.celery.queues import QueueAdmin
from mqlite.runtime.threads import new_daemon_thread
from mqlite.types.limits import MAX_PEEK_MESSAGES
from mqlite.types.messages import MessageData

_COMMANDS: Final = ("revoke", "terminate", "revoke_by_stamped_headers", "hello")
"""The commands that bring revocations. With `hello`, a starting worker shares those that it knows."""
_MIN_PAUSE_S: Final = 0.5
_MAX_PAUSE_S: Final = 10.0
_PAUSE_FACTOR: Final = 3
"""The thread pauses this many times as long as its search took, while new revocations collect."""
_MIN_REPEAT_S: Final = 5.0
_REPEAT_FACTOR: Final = 100
"""The same for a search without a new revocation. It finds the tasks that were scheduled after they
were revoked, such as the retry of a task that was running."""
_MAX_REPORT_LAG: Final = 10
"""While more reports are waiting, the thread pauses after each cancel for as long as that took."""
_SHUTDOWN_TIMEOUT_S: Final = 10.0


def search_after_commands() -> None:
    """Extends the worker's handlers of the commands that revoke tasks."""
    for name in _COMMANDS:
        Panel.data[name] = _with_search(Panel.data[name])


def _with_search(handler: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(handler)
    def handle(state: Any, *arguments: Any, **options: Any) -> Any:
        try:
            return handler(state, *arguments, **options)
        finally:  # Celery records the revocation even if it then fails to terminate the task.
            for step in getattr(state.consumer, "steps", ()):
                if isinstance(step, RevokedTaskCanceler):
                    step.request_search(maybe_list(options.get("task_id")) or ())

    return handle


class RevokedTaskCanceler(bootsteps.StartStopStep):  # type: ignore[misc]
    """A part of Celery's consumer. Celery calls `start` after each connect, and `shutdown` once."""

    requires = ("celery.worker.consumer.tasks:Tasks", "celery.worker.consumer.events:Events")

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        self._consumer = consumer
        self._task_consumer: Any = None
        """kombu's consumer of the task queues. Celery drops its own reference while it reconnects."""
        self._requests: deque[set[str]] = deque()
        """The ids of each revocation that awaits a complete search. Celery may forget them first."""
        self._unreported: deque[MessageData] = deque()
        self._unconfirmed: tuple[str, MessageData] | None = None
        """The queue and message of a cancel whose response was lost."""
        self._repeat_until = 0.0
        self._wakeup = threading.Event()
        self._closing = threading.Event()
        self._is_closed = False
        self._thread: threading.Thread | None = None

    def include_if(self, consumer: Any) -> bool:
        return bool(consumer.conninfo.transport.driver_type == "mqlite")

    def start(self, consumer: Any) -> None:
        self._database: SharedDatabase = consumer.connection.transport.database
        self._task_consumer = consumer.task_consumer
        self.request_search()  # for the revocations from `--statedb` and from other workers

    def request_search(self, task_ids: Iterable[str] = ()) -> None:
        if not (worker_state.revoked or worker_state.revoked_stamps):
            return
        self._requests.append({*task_ids})
        self._repeat_until = monotonic() + worker_state.REVOKE_EXPIRES
        self._wakeup.set()
        if self._thread is None and self._task_consumer is not None:
            self._thread = new_daemon_thread(self._run, "mqlite celery revocations")
            self._thread.start()

    def shutdown(self, consumer: Any) -> None:
        """Finishes the requested searches, because the next worker may not know their revocations."""
        if self._thread is None:
            return
        self._closing.set()
        self._wakeup.set()
        self._thread.join(_SHUTDOWN_TIMEOUT_S)
        self._is_closed = True
        self._thread.join(_MIN_PAUSE_S)  # for a cancel that is in progress
        self._report_canceled()
        if consumer.event_dispatcher is not None:
            consumer.event_dispatcher.flush()
        if self._requests:
            logger.warning("some revoked tasks may still be scheduled; revoke them again")

    # The searching thread

    def _run(self) -> None:
        is_failing = is_last_try = False
        while not is_last_try:
            self._wakeup.clear()
            is_last_try, started = self._closing.is_set(), monotonic()
            try:
                self._search()
                is_failing = False
            except Exception as error:
                if not is_failing:
                    logger.warning("cannot cancel revoked tasks; retrying: %s", error)
                is_failing = True
            duration_s = monotonic() - started
            self._closing.wait(min(max(_PAUSE_FACTOR * duration_s, _MIN_PAUSE_S), _MAX_PAUSE_S))
            if self._unreported:
                self._consumer.call_soon(self._report_canceled)
            if self._closing.is_set() or is_failing:
                continue
            repeats = self._unreported or monotonic() < self._repeat_until
            self._wakeup.wait(max(_REPEAT_FACTOR * duration_s, _MIN_REPEAT_S) if repeats else None)

    def _search(self) -> None:
        if self._unconfirmed is not None:
            self._cancel(*self._unconfirmed)
        requests = self._requests.copy()
        task_ids = set[str]().union(*requests)
        admin = self._database.get_or_create_service(QueueAdmin)
        for queue in self._task_consumer.queues:
            with suppress(NotFound):  # The queue was deleted.
                for count, message in enumerate(admin.peek_all(queue.name, state="scheduled"), 1):
                    if self._is_closed:
                        return
                    if _is_revoked(message, task_ids):
                        self._read_and_cancel(queue.name, message.seq_number)
                    if count % MAX_PEEK_MESSAGES == 0:
                        if self._closing.is_set() and not requests:
                            return  # A mere repetition must not delay the shutdown.
                        sleep(0.001)  # Under gevent, nothing else would let the tasks run.
        for _ in requests:
            self._requests.popleft()

    def _read_and_cancel(self, queue: str, seq_number: int) -> None:
        """The search omits bodies, but the report needs the task's arguments and chord."""
        mq = self._database.mq
        for message in mq.peek(queue, state="scheduled", from_seq=seq_number, max_messages=1):
            if message.seq_number == seq_number:
                self._cancel(queue, message)

    def _cancel(self, queue: str, message: MessageData) -> None:
        started = monotonic()
        try:
            self._database.mq.cancel(queue, message.seq_number)
        except OutcomeUnknown:
            self._unconfirmed = queue, message
            raise
        except NotFound:
            if self._unconfirmed is None:
                return  # Another worker has canceled it, or it is due and Celery discards it.
        self._unconfirmed = None
        self._unreported.append(message)
        # Celery runs all pending callbacks before it receives again. If each also reported later
        # cancels, the worker would start no task until the search has ended.
        self._consumer.call_soon(self._report_canceled, 1)
        if len(self._unreported) > _MAX_REPORT_LAG:
            self._closing.wait(min(monotonic() - started, _MIN_PAUSE_S))

    # The consumer's thread

    def _report_canceled(self, limit: int = sys.maxsize) -> None:
        for _ in range(min(len(self._unreported), limit)):
            stored = self._unreported.popleft()
            try:
                self._report(stored)
            except Exception as error:
                logger.warning("cannot report task %r as revoked: %s", stored.correlation_id, error)
                if is_transient(error):
                    self._unreported.append(stored)
                    self._wakeup.set()
                    return

    def _report(self, stored: MessageData) -> None:
        """Lets Celery store the state, fail a chord, and send its event and signal."""
        consumer = self._consumer
        message = envelope.to_kombu(stored, channel=None, delivery_tag=0)
        message.accept = self._task_consumer.accept
        try:
            request = symbol_by_name(consumer.app.tasks[stored.subject].Request)(
                message,
                app=consumer.app,
                hostname=consumer.hostname,
                eventer=consumer.event_dispatcher,
            )
        except Exception:  # This worker does not know the task, or cannot decode its arguments.
            consumer.app.backend.mark_as_revoked(message.headers["id"], "revoked")
            return
        if not request.revoked():  # Celery has forgotten the revocation during the search.
            worker_state.revoked.add(request.id)
            request.revoked()


def _is_revoked(message: MessageData, task_ids: set[str]) -> bool:
    """Decides as Celery's `Request.revoked` does, but without reporting the task."""
    _, headers, _ = envelope.unpack(message)
    try:
        if "task" not in headers:
            return False
        if headers["id"] in task_ids or headers["id"] in worker_state.revoked:
            return True
        return any(
            stamp in maybe_list(worker_state.revoked_stamps[name])
            for name in headers.get("stamped_headers") or ()
            if name in worker_state.revoked_stamps
            for stamp in maybe_list(headers["stamps"].get(name)) or ()
        )
    except (AttributeError, KeyError, TypeError):  # One malformed task must not end the search.
        return False
