"""Patches and inspects the parts of Celery that have no extension point for a transport.

The package's `__init__` installs the patches. Celery's worker modules are imported only inside
functions, so that a program that only sends tasks does not load them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from importlib import import_module
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured

from mqlite.integrations import celery_plugin
from mqlite.integrations.celery import inspect_scheduled, urls

_COMMON_MODULES: Final = ("integrations.celery.transport", "integrations.celery.backend")
_STORE_MODULES: Final = {
    "sqlite": ("embedded", "stores.sqlite.store"),
    "postgresql": ("embedded", "stores.postgres.store"),
    "http": ("client.sync",),
}
"""The modules that `_preload_modules` imports besides `_COMMON_MODULES`, by the kind of URL."""


def patch_celery_app_init() -> None:
    """Patches `Celery` so that each new app preloads mqlite's modules once it is configured, and
    watches for Django's database connections."""
    from celery import Celery

    init = Celery.__init__

    @wraps(init)
    def patched_init(app: Any, *arguments: Any, **options: Any) -> None:
        init(app, *arguments, **options)
        app.on_after_configure.connect(_preload_modules)
        # By now, Celery has imported Django if the program uses it.
        celery_plugin.watch_django_connections()

    Celery.__init__ = patched_init


def _preload_modules(source: Any, **_: Any) -> None:
    """Imports in advance the modules that the first send needs, because applications such as
    Airflow put a timeout on the send. `source` is the Celery app's configuration."""
    for url in (source.broker_write_url, source.result_backend):
        if isinstance(url, str) and url.startswith("mqlite"):
            with suppress(ImproperlyConfigured, ImportError):  # the first use will report the error
                for module in (*_COMMON_MODULES, *_STORE_MODULES[urls.database_kind_of(url)]):
                    import_module(f"mqlite.{module}")


def patch_celery_worker(**_: Any) -> None:
    """Patches Celery's worker, once per process. Celery calls this when a worker starts."""
    from celery.worker.consumer import Gossip, Mingle

    is_patched = "mqlite" in Mingle.compatible_transports
    if is_patched:
        return
    # With mingle, workers synchronize at startup; with gossip, they follow each other's events.
    # Celery enables both only for the transports in these sets.
    Mingle.compatible_transports.add("mqlite")
    Gossip.compatible_transports.add("mqlite")
    inspect_scheduled.include_tasks_in_database()


def running_checks_by_delivery_tag(channel: Any) -> dict[int, Callable[[], bool]]:
    """Returns a dict from the delivery tag of each of the channel's running tasks to a function
    that says whether that task is still running."""
    # A process that has not imported this module runs no worker, and so no tasks.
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
            setattr(utils, name, partial(_sanitize_url, getattr(utils, name)))


def _sanitize_url(
    celery_sanitize: Callable[..., Any], url: Any, *arguments: Any, **options: Any
) -> Any:
    if isinstance(url, str) and url.startswith("mqlite"):
        return urls.mask_url_secrets(url, *arguments, **options)
    return celery_sanitize(url, *arguments, **options)
