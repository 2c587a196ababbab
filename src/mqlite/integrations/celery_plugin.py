"""Makes Celery understand `mqlite+...` broker URLs, even in a program that never imports mqlite.

Celery's messaging library, kombu, has no entry point through which a package could add a transport.
The only entry points that it loads before the first send are those of serializers. So this module
poses as a serializer, and registers the transport when it is imported.

Every program that imports Celery therefore loads this module, while Celery is only partly imported.
So it imports almost nothing, and leaves the rest to `mqlite.integrations.celery`, which is loaded
when one of the URLs is used.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib import import_module
from typing import Any, Final
from urllib.parse import urlsplit

SERIALIZER: Final = (None, None, "application/x-mqlite-unused")
"""The fake serializer that the entry point names. It has no encoder or decoder, so no message can
use it."""

_INTEGRATION: Final = "mqlite.integrations.celery"
"""The package with the real integration. It imports this module, so we load it lazily, by name."""

start_directory = ""
"""The current directory when Celery was imported, or "" if that directory had been deleted. It is
the fallback for resolving a relative database path."""


def watch_django_connections() -> None:
    """Arranges that each new Django connection gets mqlite's locking settings, if Celery uses the
    same SQLite file. The first web request already needs them, even if it sends no task, so this
    cannot wait until one of the URLs is used."""
    if "django" in sys.modules:
        from django.db.backends.signals import connection_created

        connection_created.connect(on_django_connection)


def on_django_connection(connection: Any, **_: Any) -> None:
    if connection.vendor != "sqlite" or "celery.app.base" not in sys.modules:
        return
    from celery._state import _get_active_apps

    name = str(connection.settings_dict["NAME"])
    if name.startswith("file:"):
        from urllib.request import url2pathname

        name = url2pathname(urlsplit(name).path)
    file = os.path.realpath(name)
    # The first read of `app.conf` loads the app's settings and runs its hooks, perhaps earlier than
    # the project expects. So it needs a reason: the lock file shows that mqlite uses this database.
    apps = [
        app
        for app in [*_get_active_apps()]
        if (app.configured or os.path.exists(f"{file}.lock")) and mqlite_urls(app.conf)
    ]
    if apps or _INTEGRATION in sys.modules:
        import_module(f"{_INTEGRATION}.django_site").configure_if_shared(connection, file, apps)


def mqlite_urls(conf: Any) -> list[str]:
    """Returns those URLs of a Celery app's settings that are ours."""
    urls = conf.broker_read_url, conf.broker_write_url, conf.result_backend
    return [url for url in urls if isinstance(url, str) and url.lstrip(" '\"").startswith("mqlite")]


def load_integration_if_used(source: Any, **_: Any) -> None:
    """Receives an app's signal `on_after_configure`, whose `source` holds the settings."""
    if mqlite_urls(source):
        import_module(f"{_INTEGRATION}.hooks").preload_modules(source)


def _register() -> None:
    global start_directory
    from kombu.transport import TRANSPORT_ALIASES

    TRANSPORT_ALIASES["mqlite"] = f"{_INTEGRATION}.transport:KombuTransport"
    with suppress(OSError):
        start_directory = os.getcwd()
    watch_django_connections()


_register()
