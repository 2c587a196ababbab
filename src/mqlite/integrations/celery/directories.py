"""Resolves a relative SQLite path against the directory in which the Celery app was created.

Celery parses its URLs again for each new connection and thread, and by then the current directory
may have changed. A transport does not know which app it serves. So this module patches the class
`Celery`, to resolve the path while the app is still known.
"""

from __future__ import annotations

from functools import wraps
from typing import Any

from celery import Celery
from celery._state import _get_active_apps

from mqlite.integrations import celery_plugin
from mqlite.integrations.celery.urls import absolute_url
from mqlite.stores.relative_paths import current_directory, using_base_directory


def app_directory(app: Any) -> str:
    """Returns the directory in which the app was created. For an app that was created before the
    patch was applied, returns the directory in which Celery was imported."""
    return str(vars(app).get("_mqlite_directory", celery_plugin.start_directory))


def default_directory() -> str:
    """Returns the directory for a URL that the patch has not resolved.

    Such a URL comes from an app that was created before the patch was applied, or from a program
    that uses kombu without Celery.
    """
    has_unpatched_app = any("_mqlite_directory" not in vars(app) for app in [*_get_active_apps()])
    return celery_plugin.start_directory if has_unpatched_app else current_directory()


def patch_celery_path_resolution() -> None:
    """Patches `Celery` to record each app's directory, and to resolve the app's URLs against it."""
    init, connection, backend = Celery.__init__, Celery._connection, Celery._get_backend

    @wraps(init)
    def init_with_directory(app: Any, *arguments: Any, **options: Any) -> None:
        vars(app)["_mqlite_directory"] = current_directory()
        init(app, *arguments, **options)

    @wraps(connection)
    def connection_with_absolute_url(app: Any, url: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(url, str):
            url = absolute_url(url, app_directory(app))
        return connection(app, url, *arguments, **options)

    @wraps(backend)
    def backend_in_app_directory(app: Any) -> Any:
        with using_base_directory(app_directory(app)):
            return backend(app)

    Celery.__init__, Celery._connection = init_with_directory, connection_with_absolute_url
    Celery._get_backend = backend_in_app_directory
