"""Lets Celery use mqlite as if it were an AMQP broker.

The channel declares queues and publishes messages. It also declares *bindings*: rules that route
messages from an *exchange* (a named destination) to a queue. It leaves consuming and acknowledging
to `ChannelConsumers`.

Besides tasks, Celery sends events, replies and remote-control commands such as `revoke`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final, Protocol
from uuid import uuid4

from amqp.protocol import queue_declare_ok_t
from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import ChannelError
from kombu.transport.base import StdChannel, to_rabbitmq_queue_arguments

from mqlite.errors import MessageTooLarge, MqliteError, NotFound, PermissionDenied
from mqlite.integrations.celery import envelope
from mqlite.integrations.celery.consumers import ChannelConsumers, ConsumerConnection
from mqlite.integrations.celery.database import logger
from mqlite.integrations.celery.declarations import QueueDeclaration
from mqlite.integrations.celery.group_sends import GroupSender, HeldTask, current_group
from mqlite.integrations.celery.queues import QueueAdmin
from mqlite.integrations.celery.redis_client import RedisStandIn
from mqlite.integrations.celery.routing import EXCHANGE_TYPES, RoutingTable
from mqlite.requests.base import run_requests
from mqlite.requests.receiving import stats
from mqlite.types.queues import QueueStats
from mqlite.wire.celery import ExchangeBinding

_channel_ids: Final = count(1)


class ChannelOwner(ConsumerConnection, Protocol):
    """The state that a connection (`transport.KombuTransport`) shares with its channels."""

    client: Any
    """kombu's `Connection` object."""
    channels: list[KombuChannel]
    declarations: dict[str, QueueDeclaration]
    """The declared queues, by the name that kombu uses."""
    exchange_types: dict[str, str]
    """The type of each declared exchange, by the exchange's name."""


class KombuChannel(StdChannel):  # type: ignore[misc]
    """Implements the methods that kombu calls on an AMQP channel.

    kombu passes its own name for a queue as `queue`. The queue's name in the database is
    `declaration.name`, which differs only for the queues of remote-control commands and replies.
    """

    is_mqlite: Final = True
    """Lets the patches in `hooks.py` distinguish this channel from those of other transports."""

    def __init__(self, transport: ChannelOwner) -> None:
        self.connection: ChannelOwner | None = transport
        """kombu expects the transport under this name. `close` sets it to None, so this class uses
        `_transport`, which stays set."""
        self.channel_id = next(_channel_ids)
        self.consumers = ChannelConsumers(self, transport)
        self._transport = transport
        self._declared_in_transaction = False
        """Whether a queue was declared in the application's transaction since the last publish."""
        self._creator_pid = os.getpid()
        """Detects a forked child, which must not release its parent's messages or delete its
        parent's queues."""

    @property
    def client(self) -> RedisStandIn:
        return RedisStandIn(
            lambda: self._transport.database, lambda queue: self._declaration_of(queue).name
        )

    @property
    def _admin(self) -> QueueAdmin:
        return self._transport.database.get_or_create_service(QueueAdmin)

    @property
    def _routing(self) -> RoutingTable:
        return self._transport.database.get_or_create_service(RoutingTable)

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
        if passive:  # only checks that the queue exists
            ready_count = self._read_stats(queue).active
            return queue_declare_ok_t(queue, message_count=ready_count, consumer_count=0)
        name_in_database = queue
        if auto_delete and queue.endswith(".pidbox"):
            # Remote-control commands arrive on a ".pidbox" queue that is named after the worker.
            # Make the name unique to this process. Then two workers with the same name both get
            # every command, and a restarted worker does not get old commands.
            name_in_database = f"{queue}.{self._transport.database.random_process_tag}"
            exclusive = True
        declaration = QueueDeclaration.from_amqp_arguments(
            name_in_database,
            self._transport.options.lease_ms,
            arguments or {},
            exclusive=exclusive,
            auto_delete=auto_delete,
        )
        declaration.bindings = self._declaration_of(queue).bindings
        self._transport.declarations[queue] = declaration
        if declaration.expiry_starts_at_declaration:
            self._start_expiry(declaration)
        ready_count = 0
        if self._transport.database.in_app_transaction():
            # If the queue is missing, `_send` will create it inside the application's transaction.
            self._declared_in_transaction = True
        else:
            with suppress(PermissionDenied):  # the access token might be for sending only
                ready_count = self._admin.create_if_missing(declaration)
        return queue_declare_ok_t(queue, message_count=ready_count, consumer_count=0)

    def _start_expiry(self, declaration: QueueDeclaration) -> None:
        """Arranges for a temporary queue to be deleted if no consumer uses it.

        This writes the queue's first *heartbeat*: a record with an expiry time. A consumer keeps
        refreshing the heartbeat. Once it has expired, any process that consumes a temporary queue
        may delete this one.
        """
        # If our access token only allows sending, the queue's consumer writes the heartbeat.
        with suppress(PermissionDenied):
            self._admin.heartbeats.write(declaration)

    def _declaration_of(self, queue: str) -> QueueDeclaration:
        """Returns this connection's declaration of a queue, or a default one."""
        declared = self._transport.declarations.get(queue)
        return declared or QueueDeclaration.from_amqp_arguments(
            queue, self._transport.options.lease_ms, arguments={}
        )

    def _read_stats(self, queue: str) -> QueueStats:
        database, name = self._transport.database, self._declaration_of(queue).name
        try:
            return run_requests(database.reader(), stats(name))
        except NotFound:
            text = f"NOT_FOUND - no queue {queue!r}"
            # (50, 10) is AMQP's code for the method queue.declare.
            raise ChannelError(text, (50, 10), "Channel.queue_declare", "404") from None

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        binding = self._build_binding(queue, exchange, routing_key)
        declaration = self._declaration_of(queue)
        declaration.bindings.add(binding)
        if declaration.auto_delete and binding.exchange_type == "fanout":
            # A fanout exchange copies each message to every bound queue. Without an expiry, a queue
            # that never gets a consumer would collect those copies forever.
            self._start_expiry(declaration)
        self._routing.add([binding])

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        unwanted = self._build_binding(queue, exchange, routing_key)
        self._declaration_of(queue).bindings.discard(unwanted)
        self._routing.remove(lambda binding: binding == unwanted)

    def _build_binding(self, queue: str, exchange: str, routing_key: str | None) -> ExchangeBinding:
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
        # `total` includes running tasks, tasks that wait for a countdown, and dead letters.
        if if_empty and self._read_stats(queue).total:
            return
        declaration = self._declaration_of(queue)
        self._admin.delete(declaration.name, is_temporary=declaration.is_temporary and not if_empty)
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
        task_name = arguments["subject"]  # empty unless the message is a task
        queues = (
            self._routing.queues_for(exchange, routing_key or "") if exchange else {routing_key}
        )
        if task_name and not queues:
            logger.warning(
                "task %r was dropped: no queue is bound to exchange %r with routing key %r",
                task_name,
                exchange,
                routing_key,
            )
        group = self._group_to_join(message)
        may_be_lost = envelope.may_be_lost(message["headers"], message["properties"])
        for queue in queues:
            send_alone = partial(self._send_alone, queue, arguments, bool(exchange), may_be_lost)
            if may_be_lost or group is None:
                send_alone()
            else:
                group.add(HeldTask(self._transport.database, queue, arguments, send_alone))

    def _group_to_join(self, message: dict[str, Any]) -> GroupSender | None:
        """A group's generator or a signal handler may send other tasks, and then wait for them."""
        group, database = current_group.get(), self._transport.database
        if group is None or database.address.kind != "sqlite" or database.in_app_transaction():
            return None
        return group if message["headers"].get("group") else None

    def _send_alone(
        self, queue: str, arguments: dict[str, Any], via_exchange: bool, may_be_lost: bool
    ) -> None:
        try:
            self._send(queue, arguments, via_exchange=via_exchange, may_be_lost=may_be_lost)
        except MessageTooLarge as error:
            task_name = arguments["subject"]
            description = f"task {task_name!r}" if task_name else f"the message to {queue!r}"
            raise MessageTooLarge(f"{description} is too large: {error}") from None

    def _send(
        self, queue: str, arguments: dict[str, Any], *, via_exchange: bool, may_be_lost: bool
    ) -> None:
        """Sends a message to one queue.

        If the queue does not exist, this method either creates it or drops the message.
        """
        # The sender writes in the application's transaction, if there is one.
        sender = self._transport.database.outbox_or_handle(may_be_lost=may_be_lost)
        try:
            sender.send(queue, **arguments)
        except NotFound:
            declaration = self._transport.declarations.get(queue)
            is_task = bool(arguments["subject"])
            is_declared_permanent = declaration is not None and not declaration.is_temporary
            if not (is_task or is_declared_permanent):
                return  # drop the message, for example a reply whose recipient has gone
            if via_exchange and queue in self._routing.temporary_queues():
                return  # drop it too: the binding is left over from a deleted temporary queue
            self._admin.create(self._declaration_of(queue))
            sender.send(queue, **arguments)

    # Consuming

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, *_: Any, **__: Any
    ) -> None:
        self.consumers.set_prefetch_limit(prefetch_count or 0)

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
            self._admin.heartbeats.start(declaration)
        elif self._transport.options.lease_ms:
            self._admin.set_lease_duration(declaration)
        if queue.endswith(".pidbox") and ".reply." not in queue:
            self.consumers.set_command_queue(declaration.name)
        self.consumers.add(consumer_tag, declaration, callback, no_ack=bool(no_ack))
        return consumer_tag

    def basic_cancel(self, consumer_tag: str, **_: Any) -> None:
        declaration = self.consumers.remove(consumer_tag)
        if declaration is None or self._creator_pid != os.getpid():
            return
        self.consumers.clean_up_after_removal(declaration.name)
        if declaration.is_temporary:
            self._admin.heartbeats.stop(declaration)
        if declaration.exclusive:
            with suppress(MqliteError):  # on failure, it is deleted when its heartbeat expires
                self._admin.delete_temporary(declaration.name)

    def after_reply_message_received(self, queue: str) -> None:
        if not self._declaration_of(queue).exclusive:  # `basic_cancel` deletes an exclusive queue
            self._admin.delete_temporary(self._declaration_of(queue).name)
        self._transport.declarations.pop(queue, None)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        return self.consumers.receive_one(self._declaration_of(queue).name, no_ack=no_ack)

    def message_to_python(self, message: Any) -> Any:
        return message

    # Acknowledging

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        if not (multiple or self.consumers.is_unsettled(delivery_tag)):
            return  # It was acknowledged early, or released when the channel closed.
        tags = (
            [tag for tag in self.consumers.unsettled_tags() if tag <= delivery_tag]
            if multiple
            else [delivery_tag]
        )
        # Normally a background thread writes the acknowledgment to the database. But a worker
        # without an event loop may run the task in this process, and a task that holds the GIL
        # would stall that thread. So such a worker writes the acknowledgment immediately.
        self.consumers.settle("complete", tags, synchronously=not self._transport.has_event_loop)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        """Returns the message to its queue, or without `requeue` makes it a dead letter."""
        self.consumers.settle(
            "requeue" if requeue else "reject",
            [delivery_tag],
            synchronously=not self._transport.has_event_loop,
        )

    def basic_recover(self, requeue: bool = False) -> None:
        self.consumers.settle("requeue", self.consumers.unsettled_tags(), synchronously=True)

    def close(self) -> None:
        if self.connection is None:
            return
        self.connection = None
        self._transport.channels.remove(self)
        if self._creator_pid != os.getpid():
            return
        for consumer_tag in self.consumers.consumer_tags():
            self.basic_cancel(consumer_tag)
        self.consumers.release_unless_running()
