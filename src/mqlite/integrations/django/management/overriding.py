"""Lets a command of this app extend the one that it replaces."""

from __future__ import annotations

import os
from typing import Any

from django.apps import apps
from django.core.management import find_commands, load_command_class


def replaced_command(name: str) -> Any:
    """Returns the command class that Django would use without this app, which may be another
    app's."""
    for app in apps.get_app_configs():
        if app.label != "mqlite" and name in find_commands(os.path.join(app.path, "management")):
            return type(load_command_class(app.name, name))
    return type(load_command_class("django.core", name))
