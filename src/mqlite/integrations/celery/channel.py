"""A kombu channel: declares queues and bindings, and publishes, consumes and acknowledges messages.

A `Fetcher` thread receives messages into the channel's buffer, the `PrefetchWindow`. It then rings
the `Doorbell` to wake Celery's thread, which calls `deliver_next`. A message is `undelivered` until
that call, and then `unsettled` until the channel *settles* it: chooses a `Verdict` for it, such as
"complete", or "release" (return it to its queue). The `LeaseKeeper` stores each verdict in the
database, and until then renews the message's lease.

Besides tasks, Celery sends events, replies and *commands*, which are remote-control messages such
as `revoke`. Only a task has a `subject`, which is the task's name.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import count
from typing import Any, Final, NamedTuple, Protocol
from uuid import uuid4

from amqp.protocol import queue_declare_ok_t
from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import ChannelError
from kombu.transport.base import StdChannel, to_rabbitmq_queue_arguments

from mqlite.api.messages import Message
from mqlite.errors import MessageTooLarge, MqliteError, NotFound, PermissionDenied
from mqlite.integrations.celery import envelope, hooks
from mqlite.integrations.celery.commands import CommandTracker
from mqlite.integrations.celery.database import SharedDatabase, logger
from mqlite.integrations.celery.doorbell import Doorbell
from mqlite.integrations.celery.fetcher import Fetcher, PrefetchWindow
from mqlite.integrations.celery.leases import LeaseKeeper, Verdict
from mqlite.integrations.celery.queues import QueueAdmin, QueueDeclaration
from mqlite.integrations.celery.routing import EXCHANGE_TYPES, RoutingTable
from mqlite.integrations.celery.settings import TransportOptions
from mqlite.types.limits import MAX_RECEIVE_BATCH
from mqlite.types.messages import ReceiveMode
from mqlite.wire.celery import ExchangeBinding

_id_counter: Final = count(1)
"""The source of channel ids and delivery tags."""


class ChannelOwner(Protocol):
    """The state that a connection (`transport.KombuTransport`) shares with its channels."""

    client: Any
    options: TransportOptions
    doorbell: Doorbell
    channels: list[KombuChannel]
    declarations: dict[str, QueueDeclaration]
    """The declared queues, by the name that kombu uses. A declaration's `name` is the name in the
    database, which differs for a command queue."""
    exchange_types: dict[str, str]

    @property
    def database(self) -> SharedDatabase: ...

    @property
    def has_event_loop(self) -> bool: ...


class _Consumer(NamedTuple):
    queue: QueueDeclaration
    callback: Callable[[Any], object]
    no_ack: bool


class KombuChannel(StdChannel):  # type: ignore[misc]
    """Implements the methods that kombu calls on an AMQP channel."""

    def __init__(self, transport: ChannelOwner) -> None:
        self.connection: ChannelOwner | None = transport
        """The attribute that kombu reads. It is None once the channel is closed, whereas
        `_transport` stays set."""
        self.channel_id = next(_id_counter)
        self._transport = transport
        self._consumers: dict[str, _Consumer] = {}
        """The consumers by consumer tag."""
        self._consumers_by_queue: dict[str, _Consumer] = {}
        """The same consumers, by their queue's name in the database."""
        self._window = PrefetchWindow()
        self._fetcher: Fetcher | None = None
        self._command_queue: str | None = None
        """The name of the queue from which this channel consumes commands, if it does."""
        self._fetch_error: Exception | None = None
        """The error that ended the fetcher's thread, for `deliver_next` to raise."""
        self._declared_in_transaction = False
        """Whether a queue was declared in an application's transaction since the last publish."""
        self._pid = os.getpid()
        """The process that created the channel. A forked child must not release the messages or
        delete the queues of that process."""

    # `get_or_create_service` returns the one instance of a class that all channels of the database share.

    @property
    def _admin(self) -> QueueAdmin:
        return self._transport.database.get_or_create_service(QueueAdmin)

    @property
    def _routing(self) -> RoutingTable:
        return self._transport.database.get_or_create_service(RoutingTable)

    @property
    def _leases(self) -> LeaseKeeper:
        return self._transport.database.get_or_create_service(LeaseKeeper)

    @property
    def _commands(self) -> CommandTracker:
        return self._transport.database.get_or_create_service(CommandTracker)

    @property
    def consumes_control_commands(self) -> bool:
        return self._command_queue is not None

    # Exchanges and queues

    def exchange_declare(self, exchange: str = "", type: str = "direct", **_: Any) -> None:
        if (type or "direct") not in EXCHANGE_TYPES:
            raise ImproperlyConfigured(
                f"exchange {exchange!r}: mqlite does not support the type {type!r};"
                " use direct, topic or fanout"
            )
        self._transport.exchange_types[exchange] = type or "direct"

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        self._routing.remove(lambda binding: binding.exchange == exchange)

    def exchange_bind(self, *_: Any, **__: Any) -> None:
        raise ImproperlyConfigured("mqlite does not support bindings between exchanges")

    exchange_unbind = exchange_bind

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(
        self,
        queue: str = "",
        passive: bool = False,
        exclusive: bool = False,
        auto_delete: bool = False,
        arguments: Mapping[str, Any] | None = None,
        **_: Any,
    ) -> Any:
        queue = queue or f"amq.gen-{uuid4()}"
        if passive:
            return queue_declare_ok_t(queue, self._backlog(queue), 0)
        name, lease_ms = queue, self._transport.options.lease_ms
        if auto_delete and queue.endswith(".pidbox"):
            # Commands arrive on ".pidbox" queues. Give each process its own, so that workers with
            # the same node name all get every command, and none gets commands from before its
            # start.
            name, exclusive = f"{queue}.{self._transport.database.random_process_tag}", True
        declaration = QueueDeclaration.from_amqp_arguments(
            name, lease_ms, arguments or {}, exclusive=exclusive, auto_delete=auto_delete
        )
        declaration.bindings = self._declaration_of(queue).bindings
        self._transport.declarations[queue] = declaration
        if declaration.expires_when_unused:  # it is exclusive, or has `x-expires`
            self._mark(declaration)
        backlog = 0
        # In an application's transaction, do not create the queue now. If it is missing, `_send`
        # will create it inside that transaction.
        if self._transport.database.in_app_transaction():
            self._declared_in_transaction = True
        else:
            with suppress(PermissionDenied):  # the access token might be for sending only
                backlog = self._admin.create_if_missing(declaration)
        return queue_declare_ok_t(queue, backlog, 0)

    def _mark(self, queue: QueueDeclaration) -> None:
        """Marks a queue as temporary: the queue is deleted when its *mark*, a stored value that
        consumers refresh, expires.

        If our access token only allows sending, the worker that consumes the queue marks it
        instead.
        """
        with suppress(PermissionDenied):
            self._admin.write_heartbeat(queue)

    def _declaration_of(self, queue: str) -> QueueDeclaration:
        """Returns this connection's declaration of a queue, or a default one."""
        found = self._transport.declarations.get(queue)
        return found or QueueDeclaration.from_amqp_arguments(
            queue, self._transport.options.lease_ms, {}
        )

    def _backlog(self, queue: str) -> int:
        try:
            return self._transport.database.mq.stats(self._declaration_of(queue).name).active
        except NotFound:
            text = f"NOT_FOUND - no queue {queue!r}"
            # (50, 10) is AMQP's code for the method queue.declare.
            raise ChannelError(text, (50, 10), "Channel.queue_declare", "404") from None

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        binding = self._binding(queue, exchange, routing_key)
        declaration = self._declaration_of(queue)
        declaration.bindings.add(binding)
        if declaration.auto_delete and binding.exchange_type == "fanout":
            self._mark(declaration)  # without a consumer, it would collect broadcasts forever
        self._routing.add([binding])

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        unwanted = self._binding(queue, exchange, routing_key)
        self._declaration_of(queue).bindings.discard(unwanted)
        self._routing.remove(lambda binding: binding == unwanted)

    def _binding(self, queue: str, exchange: str, routing_key: str | None) -> ExchangeBinding:
        """Builds a binding. The exchange's type comes from this connection's declaration, or else
        from a stored binding of the exchange, and defaults to "direct"."""
        exchange_type = self._transport.exchange_types.get(exchange) or next(
            (each.exchange_type for each in self._routing.bindings() if each.exchange == exchange),
            "direct",
        )
        return ExchangeBinding(
            exchange, exchange_type, routing_key or "", self._declaration_of(queue).name
        )

    def queue_purge(self, queue: str, **_: Any) -> int:
        return self._admin.purge(self._declaration_of(queue).name)

    def queue_delete(self, queue: str, if_empty: bool = False, **_: Any) -> None:
        if not (if_empty and self._backlog(queue)):
            self._admin.delete(self._declaration_of(queue).name)
            self._transport.declarations.pop(queue, None)

    # Publishing

    def prepare_message(
        self,
        body: Any,
        priority: int | None = None,
        content_type: str | None = None,
        content_encoding: str | None = None,
        headers: dict[str, Any] | None = None,
        properties: dict[str, Any] | None = None,
    ) -> dict[str, Any]:
        return {
            "body": body,
            "content-type": content_type,
            "content-encoding": content_encoding,
            "headers": headers or {},
            "properties": {"priority": priority or 0, **(properties or {})},
        }

    def basic_publish(
        self, message: dict[str, Any], exchange: str = "", routing_key: str = "", **_: Any
    ) -> None:
        message["properties"]["delivery_info"] = {"exchange": exchange, "routing_key": routing_key}
        # kombu declares each queue only once, but a rollback of the application's transaction
        # would undo the queue's creation. Clear kombu's cache, so that it declares again.
        if self._declared_in_transaction:
            self._declared_in_transaction = False
            self._transport.client.declared_entities.clear()
        low_first = self._transport.options.low_priority_first
        arguments = envelope.to_send_arguments(message, low_priority_first=low_first)
        task = arguments["subject"]
        queues = (
            self._routing.queues_for(exchange, routing_key or "") if exchange else {routing_key}
        )
        if task and not queues:
            logger.warning(
                "task %r was dropped: no queue is bound to exchange %r with routing key %r",
                *(task, exchange, routing_key),
            )
        for queue in queues:
            try:
                self._send(queue, arguments, routed=bool(exchange))
            except MessageTooLarge as error:
                description = f"task {task!r}" if task else f"the message to {queue!r}"
                raise MessageTooLarge(f"{description} is too large: {error}") from None

    def _send(self, queue: str, arguments: dict[str, Any], *, routed: bool) -> None:
        """Sends a message to one queue. `routed` is true if an exchange selected the queue, and
        false if the publisher named it."""
        sender = self._transport.database.outbox_or_handle()
        try:
            sender.send(queue, **arguments)
        except NotFound:
            # The queue is missing. Create it if the message is a task, or if this connection has
            # declared the queue as permanent. But never recreate a temporary queue that an
            # exchange selected. If the queue is not created, the message is dropped.
            declaration = self._transport.declarations.get(queue)
            worth_creating = arguments["subject"] or (declaration and not declaration.is_temporary)
            if worth_creating and not (routed and queue in self._routing.temporary_queues()):
                self._admin.create(self._declaration_of(queue))
                sender.send(queue, **arguments)

    # Consuming

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, *_: Any, **__: Any
    ) -> None:
        self._window.limit = prefetch_count or 0
        self._window.capacity_changed.set()
        self._transport.doorbell.ring()

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[Any], object],
        consumer_tag: str,
        **_: Any,
    ) -> str:
        declaration = self._declaration_of(queue)
        if declaration.is_temporary:
            self._admin.start_heartbeat(declaration)  # refreshes the queue's mark from now on
        elif self._transport.options.lease_ms:
            self._admin.set_lease_duration(declaration)
        if queue.endswith(".pidbox") and ".reply." not in queue:
            self._command_queue = declaration.name
            # Register the command queue; none of its commands has been handled yet.
            self._commands.record_handled(declaration.name, 0)
        self._consumers[consumer_tag] = _Consumer(declaration, callback, bool(no_ack))
        self._consumers_changed()
        return consumer_tag

    def basic_cancel(self, consumer_tag: str, **_: Any) -> None:
        consumer = self._consumers.pop(consumer_tag, None)
        if consumer is None or self._pid != os.getpid():
            return
        self._consumers_changed()
        queue = consumer.queue
        undelivered = self._window.remove_undelivered(len(self._window.undelivered))
        self._leases.settle_now("release", undelivered)
        if queue.name == self._command_queue:
            self._command_queue = None
            self._commands.forget_queue(queue.name)
        if queue.is_temporary:
            self._admin.stop_heartbeat(queue)
        if queue.exclusive:
            with suppress(MqliteError):  # on failure, it is deleted when its mark expires
                self._admin.delete(queue.name)

    def after_reply_message_received(self, queue: str) -> None:
        if not self._declaration_of(queue).exclusive:
            self.queue_delete(queue)
        self._transport.declarations.pop(queue, None)

    def _consumers_changed(self) -> None:
        if self._fetcher is not None:
            self._fetcher.stop()
            self._fetcher = None
        self._consumers_by_queue = {each.queue.name: each for each in self._consumers.values()}
        # Wake Celery's thread, which calls `start_fetching`. Starting the new fetcher only then
        # avoids a restart for each of several consecutive changes.
        self._transport.doorbell.ring()

    def start_fetching(self) -> None:
        if self._fetcher is None and self._consumers_by_queue:
            self._fetcher = Fetcher(
                self._transport.database,
                [each.queue for each in self._consumers_by_queue.values()],
                self._window,
                self._on_fetched,
                self._on_fetch_error,
                strict_order=self._transport.options.strict_queue_order,
            )

    def _on_fetched(self, messages: list[Message]) -> None:
        """Takes newly received messages. Runs in the fetcher's thread."""
        self._leases.keep_renewing(messages)
        # Before delivering tasks, let earlier commands such as a revoke take effect. That costs a
        # read, so skip it while the worker is busy, which is when `_window.claim_ahead_count` is not 0.
        if messages[0].subject and not self._window.claim_ahead_count:
            self._commands.wait_for_commands()
        if messages[0].queue in self._consumers_by_queue:
            self._window.undelivered.extend(messages)
            self._transport.doorbell.ring()
        else:  # the consumer was canceled during the receive
            self._leases.settle_now("release", messages)

    def _on_fetch_error(self, error: Exception) -> None:
        self._fetch_error = error
        self._transport.doorbell.ring()

    def deliver_next(self) -> bool:
        """Passes the next message to its consumer, and returns whether there was one. Raises the
        error that ended the fetcher, if any."""
        if (failure := self._fetch_error) is not None:
            self._fetch_error = self._fetcher = None
            raise failure
        window = self._window
        if not window.can_deliver:
            return False
        try:
            message = window.undelivered.popleft()
        except IndexError:  # the fetcher has just released the message
            return False
        consumer, tag = self._consumers_by_queue.get(message.queue), next(_id_counter)
        if consumer is None:
            self._leases.settle_soon("release", [message])
            return self.deliver_next()
        window.unsettled[tag] = message
        if consumer.no_ack:
            self._settle("complete", [tag], now=False)
        # If the prefetch limit is above `MAX_RECEIVE_BATCH` or absent (0), the fetcher may have paused
        # because too many messages were undelivered. This delivery has made room for another.
        elif not 0 < window.limit <= MAX_RECEIVE_BATCH:
            window.wake_fetcher_if_needed()
        consumer.callback(envelope.to_kombu(message, self, tag))
        if message.queue == self._command_queue:
            self._commands.record_handled(message.queue, message.seq_number)
        return True

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        mode: ReceiveMode = "receive_and_delete" if no_ack else "peek_lock"
        with suppress(NotFound):
            for message in self._transport.database.mq.receive(
                self._declaration_of(queue).name, mode=mode
            ):
                tag = next(_id_counter)
                if not no_ack:
                    self._leases.keep_renewing([message])
                    self._window.unsettled[tag] = message
                return envelope.to_kombu(message, self, tag)
        return None

    def message_to_python(self, message: Any) -> Any:
        return message

    # Settling

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        tags = (
            [tag for tag in self._unsettled_tags() if tag <= delivery_tag]
            if multiple
            else [delivery_tag]
        )
        # If Celery runs without an event loop, store the verdict from this thread: the next task
        # might keep the `LeaseKeeper` thread from running.
        self._settle("complete", tags, now=not self._transport.has_event_loop)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        verdict: Verdict = "requeue" if requeue else "reject"
        self._settle(verdict, [delivery_tag], now=not self._transport.has_event_loop)

    def basic_recover(self, requeue: bool = False) -> None:
        self._settle("requeue", self._unsettled_tags(), now=True)

    def _unsettled_tags(self) -> list[int]:
        return [*self._window.unsettled.copy()]

    def _settle(self, verdict: Verdict, tags: list[int], *, now: bool) -> None:
        window = self._window
        messages = [message for tag in tags if (message := window.unsettled.pop(tag, None))]
        window.settled_count += len(messages)
        window.wake_fetcher_if_needed()
        if window.undelivered:
            self._transport.doorbell.ring()
        (self._leases.settle_now if now else self._leases.settle_soon)(verdict, messages)

    def close(self) -> None:
        if self.connection is None:
            return
        self.connection = None
        self._transport.channels.remove(self)
        if self._pid != os.getpid():
            return
        for consumer_tag in list(self._consumers):
            self.basic_cancel(consumer_tag)
        # Running tasks continue while Celery reconnects, and later acknowledge their messages on
        # this closed channel. So keep their leases.
        running = hooks.running_checks_by_delivery_tag(self)
        unsettled = self._window.unsettled.copy()
        for tag in running.keys() & unsettled.keys():
            self._leases.keep_renewing_while(unsettled[tag], running[tag])
        self._settle("release", [tag for tag in unsettled if tag not in running], now=True)
