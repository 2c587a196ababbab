"""Opens the mqlite database that all Celery connections of a process share.

A send normally uses the database's *handle*, the result of `mqlite.open` or `mqlite.connect`.
Inside the application's transaction it uses an `Outbox` instead, which has the same sending methods
but writes through the application's own connection.
"""

from __future__ import annotations

import atexit
import logging
import secrets
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar, cast

import mqlite
from mqlite.errors import Closed, InvalidArgument, OutcomeUnknown, Unavailable
from mqlite.integrations import celery_plugin
from mqlite.integrations.celery import django_site
from mqlite.integrations.celery.directories import patch_celery_path_resolution
from mqlite.integrations.celery.settings import select_open_options
from mqlite.integrations.celery.urls import DatabaseAddress
from mqlite.runtime import forks
from mqlite.runtime.locks import new_lock
from mqlite.types.limits import DEFAULT_MAX_MESSAGE_BYTES

if TYPE_CHECKING:
    from mqlite.embedded import Outbox
    from mqlite.queue import MQ

logger: Final = logging.getLogger("mqlite.celery")
TRANSIENT_ERRORS: Final = (Unavailable, OutcomeUnknown)

_transaction_connection: Final[ContextVar[Any]] = ContextVar(
    "mqlite_celery_connection", default=None
)
_databases: Final[dict[object, SharedDatabase]] = {}


class _Service(Protocol):
    """A helper object, such as the one that renews leases. Each `SharedDatabase` has at most one
    instance of each service class."""

    def close(self) -> None: ...


S = TypeVar("S", bound=_Service)


@contextmanager
def transaction(connection: Any) -> Generator[None]:
    """Send the tasks of this `with` block inside the open transaction of `connection`. The tasks
    are enqueued only if that transaction commits.

    `connection` must be connected to the database that Celery uses as its broker. It can be any
    synchronous connection that `mqlite.outbox` accepts.
    """
    if connection is None or hasattr(connection, "__aenter__"):
        raise InvalidArgument("connection must be a sync database connection or session")
    token = _transaction_connection.set(connection)
    try:
        yield
    finally:
        _transaction_connection.reset(token)


def is_transient(error: BaseException) -> bool:
    return isinstance(error, TRANSIENT_ERRORS) and not isinstance(error, Closed)


class SharedDatabase:
    """One database or mqlite server, opened at its first use and closed when the process exits."""

    def __init__(self, address: DatabaseAddress, options: Mapping[str, Any]) -> None:
        self.address = address
        self.random_process_tag = secrets.token_hex(4)
        """Each process has its own queue for Celery's remote control commands. This random text
        makes the name of that queue unique."""
        self._options = options
        self._mq: MQ | None = None
        self._open_lock = new_lock()
        self._services: dict[Callable[..., Any], Any] = {}
        """The instances that `get_or_create_service` has created, by class."""
        if address.kind == "sqlite":
            celery_plugin.watch_django_connections()
            django_site.register_celery_file(address.location)

    @property
    def mq(self) -> MQ:
        if self._mq is None:
            with self._open_lock:
                self._mq = self._mq or self._open()
        return self._mq

    def handle(self, *, may_be_lost: bool) -> MQ:
        """Returns the handle. With `may_be_lost`, its writes to a file do not wait for the drive."""
        mq = self.mq
        if may_be_lost and self.address.kind == "sqlite" and isinstance(mq, mqlite.Embedded):
            # A Celery app with another broker must not load the engine.
            from mqlite.embedded.handles import LosableHandle

            return LosableHandle(mq.opened)
        return mq

    def _open(self) -> MQ:
        if self.address.kind == "http":
            return mqlite.connect(self.address.location, token=self.address.token, **self._options)
        return mqlite.open(self.address.location, **self._options)

    def django_connection_holding_lock(self) -> Any:
        """Returns this thread's Django connection if that connection holds the write lock of our
        SQLite file. Otherwise returns None."""
        if self.address.kind != "sqlite":
            return None
        return django_site.find_connection_with_write_lock(self.address.location)

    def app_transaction_connection(self) -> Any:
        """Returns the connection whose transaction a send must join, or None.

        Inside a `transaction` block, this method returns the block's connection. Outside such a
        block, it returns this thread's Django connection if that connection holds SQLite's write
        lock. A send on any other connection would wait for a lock that its own thread holds.
        """
        connection = _transaction_connection.get()
        return self.django_connection_holding_lock() if connection is None else connection

    def in_app_transaction(self) -> bool:
        return self.app_transaction_connection() is not None

    def outbox_or_handle(self, connection: Any = None, *, may_be_lost: bool = False) -> MQ | Outbox:
        """Returns an `Outbox` if the application has an open transaction, and the handle otherwise.
        `connection` defaults to `app_transaction_connection()`."""
        connection = self.app_transaction_connection() if connection is None else connection
        if connection is None:
            return self.handle(may_be_lost=may_be_lost)
        if self.address.kind == "http":
            raise InvalidArgument("a transaction needs a mqlite+sqlite or mqlite+postgresql broker")
        if isinstance(self._mq, mqlite.Embedded):
            return cast("Outbox", self._mq.join(connection))
        # The handle is not open yet, and opening a SQLite file now would wait for the write lock of
        # the application's own transaction. `mqlite.outbox` needs no handle.
        limit = self._options.get("max_message_bytes", DEFAULT_MAX_MESSAGE_BYTES)
        outbox = mqlite.outbox(connection, schema=self.address.schema, max_message_bytes=limit)
        return cast("Outbox", outbox)

    def reader(self) -> MQ | Outbox:
        """Returns the handle, or an `Outbox` if this thread's Django connection holds the write
        lock, for which opening the file would wait."""
        return self.mq if self.django_connection_holding_lock() is None else self.outbox_or_handle()

    def get_or_create_service(self, service_class: Callable[[SharedDatabase], S]) -> S:
        """Returns this database's single instance of a service class. `close` closes the
        instance before the handle."""
        instance: S = self._services.get(service_class) or self._services.setdefault(
            service_class, service_class(self)
        )
        return instance

    def close(self) -> None:
        for service in self._services.values():
            service.close()
        if self._mq is not None:
            self._mq.close()


def shared_database(
    address: DatabaseAddress, transport_options: Mapping[str, Any]
) -> SharedDatabase:
    _forget_inherited_databases()
    options = select_open_options(address, transport_options)
    # Connections share a database object only if they open it with equal options.
    key = (address, *sorted(options.items()))
    return _databases.get(key) or _databases.setdefault(key, SharedDatabase(address, options))


@atexit.register
def close_databases() -> None:
    _forget_inherited_databases()
    while _databases:
        _key, database = _databases.popitem()
        database.close()


def _forget_inherited_databases() -> None:
    """Clears `_databases` if this process is a newly forked child. The call below detects the fork,
    and runs the callback that the end of this module registers with `on_fork`."""
    forks.reset_if_forked_and_get_pid()


# A forked child opens its own databases, because it must not touch the leases, messages or
# temporary queues that its parent holds.
forks.on_fork(_databases.clear)
# Close the databases before gevent patches the standard library.
forks.before_gevent_patch(close_databases)
# Make Celery resolve a relative SQLite path against the directory in which its app was created.
patch_celery_path_resolution()
