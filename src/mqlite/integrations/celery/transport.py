"""The kombu transport, which represents one Celery connection to mqlite.

Each channel receives in a background thread. When messages arrive, the channel rings the
connection's `Doorbell`, a signal that wakes Celery's thread or event loop. Celery then calls this
transport, which *delivers* the messages: it passes them to Celery's callbacks.
"""

from __future__ import annotations

from time import monotonic
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import ChannelError
from kombu.transport import base

import mqlite
from mqlite.integrations.celery import redis_options, settings, urls
from mqlite.integrations.celery.channel import KombuChannel
from mqlite.integrations.celery.database import (
    TRANSIENT_ERRORS,
    SharedDatabase,
    shared_database,
)
from mqlite.integrations.celery.declarations import QueueDeclaration
from mqlite.integrations.celery.directories import default_directory
from mqlite.integrations.celery.doorbell import Doorbell
from mqlite.integrations.celery.routing import EXCHANGE_TYPES, RoutingTable
from mqlite.runtime import forks
from mqlite.runtime.private_frames import hides_locals
from mqlite.stores.relative_paths import using_base_directory

_TIME_SLICE_S: Final = 0.005
"""After delivering for this long, the transport returns control to the event loop. A delivery can
be slow: with `--pool=solo`, Celery runs the whole task inside the delivery callback."""


class _Bindings(base.Management):  # type: ignore[misc]
    """Implements `celery list bindings`."""

    def get_bindings(self) -> list[dict[str, str]]:
        bindings = self.transport.database.get_or_create_service(RoutingTable).bindings()
        rows = sorted((each.queue, each.exchange, each.pattern) for each in bindings)
        return [
            {"destination": queue, "source": exchange, "routing_key": pattern}
            for queue, exchange, pattern in rows
        ]


class KombuTransport(base.Transport):  # type: ignore[misc]
    """A kombu connection to mqlite. Raises ImproperlyConfigured for an invalid URL or option."""

    driver_type = driver_name = "mqlite"
    can_parse_url = True
    Management = _Bindings
    connection_errors = recoverable_connection_errors = TRANSIENT_ERRORS
    channel_errors = (ChannelError,)
    implements = base.Transport.implements.extend(asynchronous=True, exchange_type=EXCHANGE_TYPES)

    @hides_locals
    def __init__(self, client: Any, **_: Any) -> None:
        super().__init__(client)
        self._unmasked_url = _extract_url_and_hide_secret(client)
        # This package patches Celery to make a relative SQLite path absolute before it gets here.
        # But Celery may have imported the package only just now, to create this transport. The path
        # is then still relative, and needs a base directory.
        with using_base_directory(default_directory()):
            self._address = urls.parse_url(self._unmasked_url)
        self._raw_options = redis_options.supported_broker_options(
            self._address, client.transport_options
        )
        """Celery's setting `broker_transport_options`. Options that only apply to a Redis broker
        have been removed."""
        self.options = settings.parse_broker_options(self._address, self._raw_options)
        self.doorbell = Doorbell()
        self.channels: list[KombuChannel] = []
        self.declarations: dict[str, QueueDeclaration] = {}
        self.exchange_types: dict[str, str] = {}
        self._database: SharedDatabase | None = None
        self._database_pid = 0
        """The process that obtained `_database`, or 0 before the first use."""
        self._round_robin_counter = 0
        self._loop: Any = None

    @property
    def database(self) -> SharedDatabase:
        """This process's database object. A forked child gets a new one, because it must not use
        its parent's handle."""
        if self._database is None or self._database_pid != forks.reset_if_forked_and_get_pid():
            database = shared_database(self._address, self._raw_options)
            self._database, self._database_pid = database, forks.reset_if_forked_and_get_pid()
        return self._database

    @property
    def has_event_loop(self) -> bool:
        return self._loop is not None

    def driver_version(self) -> str:
        return mqlite.__version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        url = (
            self._unmasked_url
            if self._unmasked_url.startswith("mqlite")
            else f"mqlite+{self._unmasked_url}"
        )
        return url if include_password else urls.mask_url_secrets(url, mask)

    def establish_connection(self) -> KombuTransport:
        if not self.database.in_app_transaction():
            # Any read will do: it raises if the database is unreachable.
            self.database.get_or_create_service(RoutingTable).bindings()
        return self

    def close_connection(self, connection: Any) -> None:
        for channel in self.channels.copy():
            channel.close()
        # Unregister only in the original process. A forked child shares the event loop's list of
        # watched sockets with its parent, and must not change that list.
        if self._database_pid == forks.reset_if_forked_and_get_pid():
            self.unregister_from_event_loop(connection, self._loop)
        self.doorbell.close()

    def create_channel(self, connection: Any) -> KombuChannel:
        channel = KombuChannel(self)
        self.channels.append(channel)
        return channel

    def close_channel(self, channel: KombuChannel) -> None:
        channel.close()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Waits for one message and delivers it. Raises TimeoutError if no message arrives within
        `timeout` seconds."""
        deadline = None if timeout is None else monotonic() + timeout
        while True:
            self._clear_doorbell_and_start_fetching()
            if self._deliver_next():
                if self.has_event_loop:
                    self.doorbell.ring()  # make the event loop deliver any further messages
                return
            remaining_s = None if deadline is None else deadline - monotonic()
            if remaining_s is not None and remaining_s <= 0:
                raise TimeoutError
            self.doorbell.wait(remaining_s)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._loop = loop
        loop.add_reader(self.doorbell.wakeup_socket(), self._on_readable)
        # Ring the doorbell, which writes to the socket, so that the loop calls `_on_readable` once.
        # `ring` does nothing if the doorbell is already rung, even if that happened before the
        # socket existed. So clear it first.
        self.doorbell.clear()
        self.doorbell.ring()

    def unregister_from_event_loop(self, connection: Any, loop: Any) -> None:
        if self._loop is not None:
            self._loop.remove(self.doorbell.wakeup_socket())
            self._loop = None

    def _on_readable(self) -> None:
        self._clear_doorbell_and_start_fetching()
        slice_deadline = monotonic() + _TIME_SLICE_S
        drained = False
        try:
            while not drained and monotonic() < slice_deadline:
                drained = not self._deliver_next()
        finally:
            if not drained:
                self.doorbell.ring()

    def _deliver_next(self) -> bool:
        """Delivers one message, and returns whether there was one. Celery's commands to the worker,
        such as `revoke`, come first. Otherwise the channels take turns."""
        channels = self.channels.copy()
        for channel in channels:
            if channel.consumers.has_command_queue and channel.consumers.deliver_next():
                return True
        for _ in channels:
            self._round_robin_counter += 1
            channel = channels[self._round_robin_counter % len(channels)]
            if channel.consumers.deliver_next():
                return True
        return False

    def _clear_doorbell_and_start_fetching(self) -> None:
        self.doorbell.clear()
        for channel in self.channels:
            channel.consumers.start_fetching()


def _extract_url_and_hide_secret(client: Any) -> str:
    """Returns the broker URL of `client`, kombu's connection object, and hides any secret in it.

    kombu keeps the URL in `client.hostname`, which `celery inspect stats` prints. That command
    omits only `client.password`. So if the URL contains a secret, this function masks the secret in
    `hostname`, and stores the full URL in `password`. When kombu later copies the connection, this
    function finds the URL in the copy's `password`.
    """
    # kombu splits a URL at ";" into failover URLs, which it keeps in `alt`.
    if client.alt and len(client.alt) > 1:
        raise ImproperlyConfigured("mqlite takes one broker URL; write a ';' in it as %3B")
    if client.password and "://" in str(client.password):
        return str(client.password)
    if client.userid or client.password or client.ssl:
        raise ImproperlyConfigured(
            "mqlite does not support broker_user, broker_password or broker_use_ssl; use the URL"
        )
    url = str(client.hostname or "")
    if (masked_url := urls.mask_url_secrets(url)) != url:
        client.hostname, client.password = masked_url, url
    return url
