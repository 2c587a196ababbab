"""Implements the option `--app`. It finds the application's database or broker, and returns the
settings that make a command use it."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from typing import TYPE_CHECKING, NamedTuple

import mqlite
from mqlite.cli.application.importing import import_application
from mqlite.cli.application.store_address import StoreAddress
from mqlite.cli.streams import CommandError
from mqlite.queue import MQ, AsyncMQ
from mqlite.receiver.frontend.workers import Workers

if TYPE_CHECKING:
    from mqlite.client.target import ClientOptions


class CommandLocation(NamedTuple):
    variables: dict[str, str | None]
    """The environment variables to set. A value of None means that the variable must be unset."""
    client_options: ClientOptions
    """The options of a broker's client that no variable can hold."""


def locate_app(app_spec: str) -> CommandLocation:
    """Returns the settings that make a command use this application's database or broker. Raises
    CommandError, and the errors of opening a handle."""
    with redirect_stdout(sys.stderr):  # The module's own output must not mix with JSON output.
        application = import_application(app_spec)
        if isinstance(application, Workers):
            # A `Workers` has no database of its own, so the environment applies.
            return CommandLocation({}, {})
        if isinstance(application, MQ | AsyncMQ):
            return _locate_handle(application, app_spec)
        if not isinstance(application, mqlite.App):
            raise CommandError(f"{app_spec} works only with 'mqlite worker'; give --db")
        # If the app's configuration names the location, there is no need to open it.
        if location_and_token := application._connection.configured_location():
            return CommandLocation(_location_env_vars(*location_and_token), {})
        with application._connection.open() as mq:
            return _locate_handle(mq, app_spec)


def _locate_handle(mq: MQ | AsyncMQ, app_spec: str) -> CommandLocation:
    config = getattr(mq, "_target", None)  # Only a broker's client has one.
    if config is not None and (ssl_context := config.options.get("ssl_context")):
        variables = _location_env_vars(config.base_url, config.token)
        return CommandLocation(variables, {"ssl_context": ssl_context})
    address = StoreAddress.from_handle(mq, from_environment=False)
    if not address.location:
        raise CommandError(f"the queue of {app_spec} can be opened only by the application itself")
    variable_by_option = {
        "synchronous": "MQLITE_SYNC",
        "max_message_bytes": "MQLITE_MAX_MESSAGE_BYTES",
        "max_result_bytes": "MQLITE_MAX_RESULT_BYTES",
    }
    option_variables = {
        name: str(address.options[key])
        for key, name in variable_by_option.items()
        if key in address.options
    }
    return CommandLocation(
        _location_env_vars(address.location, address.token) | option_variables, {}
    )


def _location_env_vars(location: str, token: str | None) -> dict[str, str | None]:
    """Returns the variables that select `location`. It is a database if `token` is None, and
    otherwise the address of a broker."""
    if token is None:
        return {"MQLITE_DB": location, "MQLITE_ENDPOINT": None}
    return {"MQLITE_DB": None, "MQLITE_ENDPOINT": location, "MQLITE_TOKEN": token}
