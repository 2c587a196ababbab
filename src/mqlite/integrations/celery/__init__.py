"""A Celery broker and result backend. Needs `mqlite[celery]`.

Entry points load this module when a `mqlite+...` URL is used. Importing it does the same earlier.

kombu is Celery's messaging library, and a *transport* is its driver for one kind of broker. A
connection has several *channels*, on which kombu calls AMQP methods to send and receive messages.
"""

from __future__ import annotations

from mqlite.runtime.links import install_hint

try:
    from celery import signals
    from celery.app.backends import BACKEND_ALIASES
except ImportError as error:
    raise ImportError(f"this needs the celery extra: {install_hint('celery')} ({error})") from None

from mqlite.integrations import celery_plugin
from mqlite.integrations.celery import group_sends, hooks
from mqlite.integrations.celery.database import transaction

__all__ = ["transaction"]

BACKEND_ALIASES["mqlite"] = f"{__name__}.backend:ResultBackend"
signals.worker_init.connect(hooks.patch_celery_worker)
hooks.hide_tokens_in_reports()
hooks.patch_celery_app_init()
group_sends.patch_celery_group()
celery_plugin.watch_django_connections()
