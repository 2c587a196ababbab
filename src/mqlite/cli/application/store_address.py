"""Describes an application's database or broker as plain data.

The main process of `mqlite worker`, the supervisor, avoids importing the application. Its child
processes do import it, and each reports a `StoreAddress`. From that address the supervisor opens
its own handle (an `MQ`) on the same database or broker.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import msgspec

import mqlite
from mqlite.cli.connect import embedded_handle
from mqlite.durations import to_ms
from mqlite.queue import MQ, AsyncMQ

_DURATION_OPTIONS: Final = ("dlq_max_age", "retain_runs", "timeout", "connect_timeout", "retry_for")
_DRIVER_VARIABLE_NAME: Final = re.compile(r"(MQLITE_|PG|SSL_|KRB5).*|\w+_PROXY", re.IGNORECASE)
"""Matches the environment variables that affect how a driver connects, such as PGPASSWORD."""


class StoreAddress(msgspec.Struct):
    """How to open a database or broker. `field(name=...)` gives a field's serialized name."""

    location: str = ""
    """The path or URL. It is empty if only the application itself can connect."""
    token: str | None = None
    """The broker's token, or None if `location` is a database."""
    options: dict[str, Any] = {}
    """The keyword arguments for `mqlite.open` or `mqlite.connect`."""
    is_shareable: bool = msgspec.field(default=True, name="shared")
    """False if no other process can use the database at all."""
    identity: str = msgspec.field(default="", name="place")
    """Shows whether two addresses refer to the same database or broker. It normally equals
    `location`. On PostgreSQL it omits the credentials, because those can change while a handle is
    open."""
    driver_variables: dict[bytes, bytes] = msgspec.field(default_factory=dict, name="variables")
    """The environment variables that the reporting process connected with."""
    from_environment: bool = msgspec.field(default=False, name="ambient")
    """True if the command line or the environment chose the location, not the application."""

    @classmethod
    def from_handle(cls, mq: MQ | AsyncMQ, *, from_environment: bool) -> StoreAddress:
        """Returns the address of the database or broker that `mq` uses."""
        client_config = getattr(mq, "_target", None)  # Only a broker's client has this.
        database = getattr(mq, "opened", None)  # Only a handle on a database has this.
        # `reopen_target` is the database's path or URL. An in-memory database has none.
        if client_config is None and (database is None or database.reopen_target is None):
            return cls(is_shareable=False)
        client_or_database: Any = client_config or database
        options = {
            name: value for name, value in client_or_database.options.items() if value is not None
        }
        # Other processes can use neither a custom clock nor a database opened with `share=False`.
        if "clock" in options or options.get("share") is False:
            return cls(is_shareable=False)
        # An SSL context cannot be sent to another process, so the supervisor must import the
        # application to connect.
        if "ssl_context" in options:
            return cls(location="")
        # Make the options serializable: drop the logger, and convert durations to seconds.
        options.pop("logger", None)
        for name in options.keys() & _DURATION_OPTIONS:
            options[name] = to_ms(options[name], name) / 1000
        if client_config is not None:
            location, token = client_config.base_url, client_config.token
        else:
            location, token = os.fspath(client_or_database.reopen_target), None
        return cls(
            location=location,
            token=token,
            options=options,
            # The `str` of a database's location object omits the credentials.
            identity=str(client_or_database.location) if _can_change_credentials(mq) else location,
            driver_variables=_read_driver_variables(),
            from_environment=from_environment,
        )

    @contextmanager
    def open_handle(self) -> Iterator[MQ]:
        """Opens a handle for a `with` block, during which this process's environment has the
        `driver_variables`."""
        previous_variables = _read_driver_variables()
        _set_driver_variables(self.driver_variables)
        try:
            if self.token is not None:
                with mqlite.connect(self.location, token=self.token, **self.options) as client:
                    yield client
            elif self.from_environment:
                # `embedded_handle` takes the options from the environment too.
                with embedded_handle(self.location) as mq:
                    yield mq
            else:
                with mqlite.open(self.location, **self.options) as mq:
                    yield mq
        finally:
            _set_driver_variables(previous_variables)

    def try_adopt_credentials(self, mq: Any, reported_address: Any) -> bool:
        """Updates the credentials of `mq`, a handle that was opened from this address.

        `reported_address` is the `StoreAddress` of a newer child process, as plain data. Returns
        False, and changes nothing, if that child uses a different database or broker. A handle that
        cannot change its credentials keeps them, and the result is still True.
        """
        newer_address = msgspec.convert(reported_address, StoreAddress)
        if newer_address.identity != self.identity:
            return False
        if newer_address.location and _can_change_credentials(mq):
            _set_driver_variables(newer_address.driver_variables)
            mq.core.store.location.update_credentials(newer_address.location)
        return True


def _can_change_credentials(mq: Any) -> bool:
    """Whether the handle can change its credentials while it is open, as on PostgreSQL."""
    return hasattr(mq, "opened") and hasattr(mq.opened.location, "update_credentials")


def _read_driver_variables() -> dict[bytes, bytes]:
    """Returns the environment variables that drivers read. They are bytes, because a value need not
    be valid Unicode."""
    names = filter(_DRIVER_VARIABLE_NAME.fullmatch, [*os.environ])
    return {os.fsencode(name): os.fsencode(os.environ[name]) for name in names}


def _set_driver_variables(new_variables: dict[bytes, bytes]) -> None:
    current_variables = _read_driver_variables()
    for name, value in new_variables.items() - current_variables.items():
        os.environ[os.fsdecode(name)] = os.fsdecode(value)
    for name in current_variables.keys() - new_variables.keys():
        del os.environ[os.fsdecode(name)]
