"""Ignores the options of Celery's Redis and RabbitMQ transports that have no meaning for mqlite.

An application that moves to mqlite may still have these options in its configuration. They are
dropped with one warning, so that the application still starts.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from celery._state import _get_active_apps
from celery.exceptions import ImproperlyConfigured

from mqlite.integrations.celery.directories import app_directory
from mqlite.integrations.celery.urls import DatabaseAddress, parse_url
from mqlite.stores.relative_paths import using_base_directory

_IGNORED: Final = frozenset(
    [
        "ack_emulation",
        "additional_connection_errors",
        "client_name",
        "fanout_patterns",
        "fanout_prefix",
        "health_check_interval",
        "master_name",
        "max_connections",
        "min_other_sentinels",
        "polling_interval",
        "priority_steps",
        "reauth_check_interval",
        "retry_on_timeout",
        "sentinel_fanout_compat",
        "sentinel_kwargs",
        "sep",
        "socket_connect_timeout",
        "socket_keepalive",
        "socket_keepalive_options",
        "socket_timeout",
        "unacked_index_key",
        "unacked_key",
        "unacked_mutex_expire",
        "unacked_mutex_key",
        "unacked_restore_interval",
        "unacked_restore_limit",
        "unacked_restore_throttle",
        "visibility_timeout",
    ]
)
"""The options that both the broker and the result backend ignore."""
_RABBITMQ_OPTIONS: Final = frozenset(
    [
        "channel_max",
        "client_properties",
        "confirm_timeout",
        "connect_timeout",
        "frame_max",
        "heartbeat",
        "locale",
        "login_method",
        "on_blocked",
        "on_open",
        "on_tune_ok",
        "on_unblocked",
        "read_timeout",
        "socket_settings",
        "write_timeout",
    ]
)
"""The options of RabbitMQ's connection. `ssl` and `virtual_host` stay refused, because ignoring
them would drop encryption, or mix the tasks of two applications."""

_warned: Final[dict[DatabaseAddress, set[str]]] = {}
"""The options for which this process has already warned, by database."""


def _ignored_by_broker(options: Mapping[str, Any]) -> set[str]:
    """Returns the names of the broker options to ignore.

    `global_keyprefix` is ignored only if it is empty. A real prefix keeps applications apart, so
    ignoring it would mix their tasks. It stays in the options, where validation refuses it.
    """
    unused = {"result_chord_ordered", "retry_policy"}  # only Redis's result backend reads these
    if not options.get("global_keyprefix"):
        unused.add("global_keyprefix")
    return options.keys() & (_IGNORED | _RABBITMQ_OPTIONS | unused)


def _ignored_by_backend(options: Mapping[str, Any]) -> set[str]:
    return options.keys() & (_IGNORED | {"queue_order_strategy"})


def supported_broker_options(
    address: DatabaseAddress, options: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns the broker's options without the ignored ones."""
    supported = _drop_with_warning(address, options, _ignored_by_broker(options))
    # `priority_steps` shows that the application expects Redis's order, in which 0 is highest.
    if "priority_steps" in options:
        supported.setdefault("priority_order", "low_first")
    return supported


def supported_backend_options(
    address: DatabaseAddress, options: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns the result backend's options without the ignored ones."""
    return _drop_with_warning(address, options, _ignored_by_backend(options))


def _drop_with_warning(
    address: DatabaseAddress, options: Mapping[str, Any], names: set[str]
) -> dict[str, Any]:
    _warn_once(address, names)
    return {name: value for name, value in options.items() if name not in names}


def _warn_once(address: DatabaseAddress, names: set[str]) -> None:
    """Warns about ignored options, unless this process has already done so.

    The broker and the result backend each call this with their own options. The first call warns
    about the options of both, so that an app gets one warning and not two.
    """
    if names <= _warned.get(address, set()):
        return
    # Find the apps that use this database, and add the ignored options of both their broker and
    # their result backend.
    addresses = {address}
    for app in [*_get_active_apps()]:
        if app.configured and address in (ignored_by_address := _ignored_by_address(app)):
            addresses.update(ignored_by_address)
            names = names.union(*ignored_by_address.values())
    for warned_address in addresses:
        _warned.setdefault(warned_address, set()).update(names)
    logging.getLogger("mqlite.celery").warning(
        "mqlite ignores these transport options: %s", ", ".join(sorted(names))
    )


def _ignored_by_address(app: Any) -> dict[DatabaseAddress, set[str]]:
    """Returns the names of an app's ignored options, for the addresses of its broker and of its
    result backend."""
    conf = app.conf
    names_by_address: dict[DatabaseAddress, set[str]] = {}
    for url, ignored in (
        (conf.broker_write_url, _ignored_by_broker(conf.broker_transport_options or {})),
        (conf.result_backend, _ignored_by_backend(conf.result_backend_transport_options or {})),
    ):
        if isinstance(url, str) and url.startswith("mqlite"):
            with suppress(ImproperlyConfigured), using_base_directory(app_directory(app)):
                names_by_address.setdefault(parse_url(url), set()).update(ignored)
    return names_by_address
