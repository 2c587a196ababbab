"""A Celery broker and result backend. Importing this module registers the `mqlite+...` URLs.

Needs `mqlite[celery]`.
"""

from __future__ import annotations

from mqlite.runtime.links import install_hint

try:
    from celery import signals
    from celery.app.backends import BACKEND_ALIASES
    from kombu.transport import TRANSPORT_ALIASES
except ImportError as error:
    raise ImportError(f"this needs the celery extra: {install_hint('celery')} ({error})") from None

from mqlite.integrations.celery import hooks
from mqlite.integrations.celery.database import transaction

__all__ = ["transaction"]

TRANSPORT_ALIASES["mqlite"] = f"{__name__}.transport:KombuTransport"
BACKEND_ALIASES["mqlite"] = f"{__name__}.backend:ResultBackend"
signals.worker_init.connect(hooks.prepare_worker)
hooks.hide_tokens_in_reports()
