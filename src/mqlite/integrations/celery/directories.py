"""Ties a relative SQLite path to the directory in which the Celery app was created.

Celery reads its URLs again for each new connection and thread, by which time the program may have
changed its directory. It has no extension point that passes the app to a transport.
"""

from __future__ import annotations

from functools import wraps
from typing import Any, Final

from celery import Celery

from mqlite.integrations.celery.settings import absolute_url
from mqlite.stores.urls import current_directory, relative_to

_AT_IMPORT: Final = current_directory()
"""For apps that were created before this module was imported."""


def _directory_of(app: Any) -> str:
    return str(vars(app).get("_mqlite_directory", _AT_IMPORT))


def anchor_paths() -> None:
    init, connection, backend = Celery.__init__, Celery._connection, Celery._get_backend

    @wraps(init)
    def init_here(app: Any, *arguments: Any, **options: Any) -> None:
        vars(app)["_mqlite_directory"] = current_directory()
        init(app, *arguments, **options)

    @wraps(connection)
    def anchored_connection(app: Any, url: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(url, str):
            url = absolute_url(url, _directory_of(app))
        return connection(app, url, *arguments, **options)

    @wraps(backend)
    def anchored_backend(app: Any) -> Any:
        with relative_to(_directory_of(app)):
            return backend(app)

    Celery.__init__, Celery._connection = init_here, anchored_connection
    Celery._get_backend = anchored_backend
