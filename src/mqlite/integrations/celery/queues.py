"""Creates, purges and deletes queues, and removes the temporary queues of dead processes."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured
from msgspec.structs import asdict

from mqlite.errors import NotFound, QueueChanged
from mqlite.integrations.celery.database import SharedDatabase, logger
from mqlite.integrations.celery.routing import RoutingTable
from mqlite.requests.base import run_requests
from mqlite.requests.queues import CreateQueue, create_queue
from mqlite.requests.settings import ConfigFields
from mqlite.runtime.locks import new_lock
from mqlite.runtime.threads import new_daemon_thread
from mqlite.types.limits import MAX_PEEK_MESSAGES, MAX_RECEIVE_BATCH
from mqlite.types.queues import QueueConfig, QueueSettings
from mqlite.types.values import MAX_KEYS
from mqlite.wire.celery import QUEUE_IN_USE_KEY_PREFIX, ExchangeBinding

_SUPPORTED_ARGUMENTS: Final = (
    "x-expires",
    "x-message-ttl",
    "x-max-priority",
    "x-queue-type",
    "x-queue-mode",
)
"""The supported queue arguments. The last three are accepted but have no effect."""


@dataclass(eq=False)
class QueueDeclaration:
    """A connection's declaration of a queue, kept so that the queue can be recreated.

    A `is_temporary` queue is deleted when its mark expires (see `QueueAdmin`). An `expires_when_unused` one gets
    its mark when it is declared, and any other when it gets a consumer or a fanout binding. An
    `exclusive` queue is also deleted as soon as its consumer stops.
    """

    name: str
    lease_ms: int
    ttl_ms: int = 0
    """How long a message may wait in the queue (`x-message-ttl`); 0 means no limit."""
    expires_ms: int = 0
    """How long the queue may be unused before it is deleted (`x-expires`); 0 if not given."""
    exclusive: bool = False
    auto_delete: bool = False
    bindings: set[ExchangeBinding] = field(default_factory=set)

    @classmethod
    def from_amqp_arguments(
        cls, name: str, lease_ms: int | None, arguments: Mapping[str, Any], **flags: bool
    ) -> QueueDeclaration:
        """Builds a declaration from AMQP queue arguments. Raises ImproperlyConfigured for an
        unsupported one."""
        if unknown := sorted(arguments.keys() - _SUPPORTED_ARGUMENTS):
            raise ImproperlyConfigured(
                f"queue {name!r}: mqlite does not support the argument {unknown[0]!r};"
                f" it accepts {', '.join(_SUPPORTED_ARGUMENTS)}"
            )
        ttl = arguments.get("x-message-ttl")
        return cls(
            name,
            lease_ms or QueueConfig().lock_duration_ms,
            ttl_ms=0 if ttl is None else max(int(ttl), 1),
            expires_ms=int(arguments.get("x-expires") or 0),
            exclusive=flags.get("exclusive", False),
            auto_delete=flags.get("auto_delete", False),
        )

    @property
    def expires_when_unused(self) -> bool:
        return self.exclusive or self.expires_ms > 0

    @property
    def is_temporary(self) -> bool:
        return self.expires_when_unused or self.auto_delete


class QueueAdmin:
    """Manages Celery's queues.

    A temporary queue has a *mark*: a stored value with a TTL, which shows that the queue is in use.
    A process that consumes temporary queues refreshes their marks in a thread. That thread also
    deletes any queue whose mark has expired, unless it holds tasks for one particular worker.
    """

    def __init__(self, database: SharedDatabase) -> None:
        self._database = database
        self._routing = database.get_or_create_service(RoutingTable)
        self._in_use: list[QueueDeclaration] = []
        """The temporary queues that this process consumes, and whose marks it refreshes."""
        self._closed = threading.Event()
        self._thread_lock = new_lock()
        self._thread: threading.Thread | None = None

    def create(self, queue: QueueDeclaration) -> None:
        # The delivery limit counts only failures, so that a task can requeue itself indefinitely.
        settings = QueueSettings(lock_duration=f"{queue.lease_ms}ms", max_counts="failures")
        if queue.ttl_ms:
            settings["default_ttl"] = f"{queue.ttl_ms}ms"
        settings["dead_letter_on_expire"] = not queue.is_temporary
        # `outbox_or_handle()` makes the request part of the application's transaction, if there is one.
        run_requests(self._database.outbox_or_handle(), create_queue(queue.name, **settings))

    def create_if_missing(self, queue: QueueDeclaration) -> int:
        """Creates the queue if it is missing, and returns its number of ready messages. An
        existing queue keeps its settings."""
        try:
            return self._database.mq.stats(queue.name).active
        except NotFound:
            self.create(queue)
            return 0

    def recreate_with_bindings(self, queue: QueueDeclaration) -> None:
        """Recreates a queue and its bindings, after it was deleted while it had a consumer."""
        if queue.is_temporary:
            self.write_heartbeat(queue)
        self.create_if_missing(queue)
        self._routing.add(queue.bindings)

    def set_lease_duration(self, queue: QueueDeclaration) -> None:
        """Sets the queue's lease duration to the declared one, and keeps its other settings."""
        mq = self._database.mq
        for existing in mq.list_queues():
            if existing.name == queue.name and existing.config.lock_duration_ms != queue.lease_ms:
                config = asdict(existing.config) | {"lock_duration_ms": queue.lease_ms}
                mq.do(
                    CreateQueue(name=queue.name, config=ConfigFields(kind=existing.kind, **config))
                )

    def purge(self, name: str) -> int:
        """Deletes the ready and scheduled messages, and returns their number."""
        mq, count = self._database.mq, 0
        with suppress(NotFound):
            # Stop once the current backlog is deleted, so that new messages cannot prolong the
            # purge.
            backlog = mq.stats(name).active
            while count < backlog and (
                deleted := mq.receive(
                    name, max_messages=MAX_RECEIVE_BATCH, mode="receive_and_delete"
                )
            ):
                count += len(deleted)
            start = 0
            while True:
                page = mq.peek(
                    name,
                    state="scheduled",
                    from_seq=start,
                    max_messages=MAX_PEEK_MESSAGES,
                    body_bytes=1,
                )
                for message in page:
                    with suppress(NotFound):  # the message is no longer scheduled
                        mq.cancel(name, message.seq_number)
                        count += 1
                if not (start := page.next_from_seq):
                    break
        return count

    def delete(self, name: str) -> None:
        # Delete the queue before removing it from the routing table. If this process dies in
        # between, a temporary queue is still listed there, so another process will clean it up.
        with suppress(NotFound, QueueChanged):
            self._database.mq.delete_queue(name, discard_messages=True)
        self._routing.remove(lambda binding: binding.queue == name, temporary_queue=name)

    def write_heartbeat(self, queue: QueueDeclaration) -> None:
        """Creates or refreshes the queue's mark, and lists the queue as temporary in the routing
        table."""
        ttl_ms = max(queue.expires_ms, queue.lease_ms)
        self._database.outbox_or_handle().set_value(_mark_key(queue.name), b"", ttl=f"{ttl_ms}ms")
        self._routing.add(queue.bindings, [queue.name])

    def start_heartbeat(self, queue: QueueDeclaration) -> None:
        """Refreshes the queue's mark until `stop_heartbeat`."""
        # An expiring queue was already marked when it was declared.
        if not queue.expires_when_unused:
            self.write_heartbeat(queue)
        self._in_use.append(queue)
        with self._thread_lock:
            if self._thread is None:
                self._thread = new_daemon_thread(
                    lambda: self._run(queue.lease_ms), "mqlite celery queues"
                )
                self._thread.start()

    def stop_heartbeat(self, queue: QueueDeclaration) -> None:
        self._in_use.remove(queue)

    def close(self) -> None:
        self._closed.set()
        if self._thread is not None:
            self._thread.join(1)

    def _run(self, lease_ms: int) -> None:
        successful_rounds = 0
        # A mark lasts at least one lease. Wait a quarter of the shortest lease, in seconds.
        while not self._closed.wait(min([lease_ms, *(q.lease_ms for q in self._in_use)]) / 4000):
            try:
                for queue in self._in_use.copy():
                    self.write_heartbeat(queue)
                successful_rounds += 1
                # Marks also expire during an outage. So delete queues only from the third
                # successful round in a row, when other processes have had time to refresh marks.
                if self._in_use and successful_rounds > 2:
                    self._delete_unmarked()
            except Exception as error:
                if successful_rounds and not self._closed.is_set():
                    logger.warning("cannot refresh temporary queues; retrying: %s", error)
                successful_rounds = 0

    def _delete_unmarked(self) -> None:
        names = sorted(self._routing.temporary_queues())
        for start in range(0, len(names), MAX_KEYS):
            names_by_key = {_mark_key(name): name for name in names[start : start + MAX_KEYS]}
            for key in names_by_key.keys() - self._database.mq.get_values(names_by_key).keys():
                if not self._has_direct_tasks(names_by_key[key]):
                    self.delete(names_by_key[key])

    def _has_direct_tasks(self, name: str) -> bool:
        """Returns whether the queue has tasks that were sent to one particular worker. Such a queue
        must be kept until that worker comes back. Broadcast tasks do not count."""
        for binding in self._routing.bindings():
            if binding.queue == name and binding.exchange_type == "fanout":
                return False
        with suppress(NotFound):
            start = 0
            while True:
                page = self._database.mq.peek(
                    name, from_seq=start, max_messages=MAX_PEEK_MESSAGES, body_bytes=1
                )
                # Only tasks have a subject.
                if any(message.subject for message in page):
                    return True
                if not (start := page.next_from_seq):
                    break
        return False


def _mark_key(name: str) -> str:
    return QUEUE_IN_USE_KEY_PREFIX + sha256(name.encode()).hexdigest()[:32]
