"""The plugin of the `celery` command, which loads it for every project, before it creates an app.

The integration itself is loaded only once an app's settings have one of our URLs.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import wraps
from typing import Any

import click
from celery import Celery
from celery._state import _get_active_apps

from mqlite.integrations import celery_plugin


@click.command("mqlite", hidden=True)
def plugin() -> None:
    """Confirm that mqlite's URLs are registered."""
    click.echo("mqlite+sqlite, mqlite+postgresql and mqlite+https URLs are registered")


def _watch_apps() -> None:
    init, connect = Celery.__init__, Celery._connection

    @wraps(init)
    def init_and_watch(app: Any, *arguments: Any, **options: Any) -> None:
        with suppress(OSError):  # `--workdir` may have changed the directory since the import
            vars(app)["_mqlite_directory"] = os.getcwd()
        init(app, *arguments, **options)
        _watch(app)

    @wraps(connect)
    def load_and_connect(app: Any, *arguments: Any, **options: Any) -> Any:
        # A project can change its URLs after `on_after_configure`, as with `conf.update`.
        if Celery._connection is load_and_connect:
            celery_plugin.load_integration_if_used(app.conf)
            if Celery._connection is not load_and_connect:  # the integration has patched it too
                return Celery._connection(app, *arguments, **options)
        return connect(app, *arguments, **options)

    Celery.__init__, Celery._connection = init_and_watch, load_and_connect
    for app in [*_get_active_apps()]:  # `app.start` runs the command for an existing app
        _watch(app)


def _watch(app: Any) -> None:
    celery_plugin.watch_django_connections()
    if app.configured:
        celery_plugin.load_integration_if_used(app.conf)
    else:
        app.on_after_configure.connect(celery_plugin.load_integration_if_used)


_watch_apps()
