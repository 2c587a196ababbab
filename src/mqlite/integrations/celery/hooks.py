"""Adapts the parts of Celery that have no extension point for a transport."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial, wraps
from importlib import import_module
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured

from mqlite.integrations import celery_plugin
from mqlite.integrations.celery import settings

_MAX_SCHEDULED_TASKS: Final = 500
_MAX_SCHEDULED_BYTES: Final = 512 * 1024
"""The reply to `inspect scheduled` must fit in a message. So it lists at most
`_MAX_SCHEDULED_TASKS` stored tasks per queue, and at most this many bytes of them in total."""
_COMMON_MODULES: Final = ("integrations.celery.transport", "integrations.celery.backend")
_STORE_MODULES: Final = {
    "sqlite": ("embedded", "stores.sqlite.store"),
    "postgresql": ("embedded", "stores.postgres.store"),
    "http": ("client.sync",),
}
"""The modules that `_import_stores` imports besides `_COMMON_MODULES`, by the kind of URL."""


def patch_celery_app_init() -> None:
    """Patches `Celery` so that each new app preloads its stores and watches Django's
    connections."""
    from celery import Celery

    init = Celery.__init__

    @wraps(init)
    def prepared_init(app: Any, *arguments: Any, **options: Any) -> None:
        init(app, *arguments, **options)
        app.on_after_configure.connect(_import_stores)
        celery_plugin.watch_django_connections()  # Celery has imported Django if the program uses it

    Celery.__init__ = prepared_init


def _import_stores(source: Any, **_: Any) -> None:
    """Imports in advance the modules that the first send needs, because applications such as
    Airflow put a timeout on the send. `source` is the Celery app's configuration."""
    for url in (source.broker_write_url, source.result_backend):
        if isinstance(url, str) and url.startswith("mqlite"):
            with suppress(ImproperlyConfigured, ImportError):  # the first use will report the error
                for module in (*_COMMON_MODULES, *_STORE_MODULES[settings.database_kind_of(url)]):
                    import_module(f"mqlite.{module}")


def patch_celery_worker(**_: Any) -> None:
    """Enables mingle and gossip, the features by which Celery's workers synchronize at startup and
    follow each other's events. Celery allows them only for the transports that it lists.

    Also adds the tasks that wait in the database to the reply of `inspect scheduled`.
    """
    from celery.worker.consumer import Gossip, Mingle
    from celery.worker.control import Panel

    if "mqlite" not in Mingle.compatible_transports:  # patch only once per process
        Mingle.compatible_transports.add("mqlite")
        Gossip.compatible_transports.add("mqlite")
        scheduled_in_memory = Panel.data["scheduled"]

        def scheduled(state: Any, **arguments: Any) -> list[Any]:
            return [
                *scheduled_in_memory(state, **arguments),
                *_scheduled_in_database(state.consumer),
            ]

        Panel.data["scheduled"] = Panel.data["dump_schedule"] = scheduled


def _scheduled_in_database(consumer: Any) -> Iterator[dict[str, Any]]:
    """Yields the scheduled tasks of the worker's queues, in the format of `inspect scheduled`."""
    from celery.worker.request import Request

    from mqlite.integrations.celery.envelope import to_kombu

    transport = consumer.connection.transport
    if transport.driver_type != "mqlite" or consumer.task_consumer is None:
        return
    size = 0
    for queue in consumer.task_consumer.queues:
        mq = transport.database.mq
        page = mq.peek(queue.name, state="scheduled", max_messages=_MAX_SCHEDULED_TASKS)
        if page.next_from_seq:
            _warn_incomplete(queue.name)
        for stored_message in page:
            size += len(stored_message.body) + sum(map(len, stored_message.properties.values()))
            if size > _MAX_SCHEDULED_BYTES:
                _warn_incomplete(queue.name)
                return
            # The message is only displayed, so it needs no channel and no delivery tag.
            message = to_kombu(stored_message, None, 0)
            message.accept = consumer.task_consumer.accept
            with suppress(Exception):  # the worker reports an invalid task when it is due
                request = Request(message, app=consumer.app, hostname=consumer.hostname)
                # 6 is the priority of a task in Celery's timer.
                yield {"eta": request.eta.isoformat(), "priority": 6, "request": request.info()}


def _warn_incomplete(queue: str) -> None:
    """Logs a warning, because Celery's reply is a plain list that cannot say that it is
    incomplete."""
    logging.getLogger("mqlite.celery").warning(
        "inspect scheduled omits some tasks of queue %r; 'mqlite peek --state scheduled' lists all",
        queue,
    )


def running_checks_by_delivery_tag(channel: Any) -> dict[int, Callable[[], bool]]:
    """Returns a dict from the delivery tag of each of the channel's running tasks to a function
    that says whether that task is still running."""
    active = getattr(sys.modules.get("celery.worker.state"), "active_requests", ())
    return {
        request.message.delivery_tag: partial(active.__contains__, request)
        for request in list(active)
        if request.message.channel is channel
    }


def hide_tokens_in_reports() -> None:
    """Masks tokens in `celery report` and `inspect conf`. Celery masks a URL's password, but not a
    token in place of the user name."""
    from celery.app import utils

    for name in ("maybe_sanitize_url", "sanitize_url"):
        if hasattr(utils, name):
            setattr(utils, name, partial(_sanitized, getattr(utils, name)))


def _sanitized(sanitize: Callable[..., Any], url: Any, *arguments: Any, **options: Any) -> Any:
    if isinstance(url, str) and url.startswith("mqlite"):
        return settings.mask_url_secrets(url, *arguments, **options)
    return sanitize(url, *arguments, **options)
