"""For `mqlite worker mqlite.integrations.django.workers:ALIAS`: the queue of a backend in TASKS,
with its workers. Sets Django up, as each process of that command begins from nothing."""

import logging

import django
from django.apps import apps
from django.conf import settings

import mqlite
from mqlite.cli.streams import CommandError
from mqlite.integrations.django.backend import all_backends


def __getattr__(alias: str) -> mqlite.Embedded:
    if alias.startswith("__"):
        raise AttributeError(alias)
    if not apps.ready:
        django.setup()
    ours = {each.alias: each for each in all_backends()}
    if alias not in ours:
        known = ", ".join(ours) or "none"
        raise CommandError(f"TASKS has no mqlite backend named {alias!r}; it has: {known}")
    _log_once()
    return ours[alias].open()


def _log_once() -> None:
    """Under DEBUG Django's default handler prints what the worker's own prints, too."""
    if not settings.LOGGING:
        logger = logging.getLogger("django")
        logger.handlers = [each for each in logger.handlers if each.name != "console"]
