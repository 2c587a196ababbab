"""A Django app: the backend `backend.MqliteBackend` for Tasks, and `manage.py mqlite_worker`.

A task is enqueued in the caller's transaction, so it needs no `on_commit`. A task that raises is
not retried unless you set `task_options(retries=...)`, or `ATTEMPTS` in the backend's `OPTIONS`.
See `docs/django.md` and `docs/production.md` in the package `mqlite`.
"""

from mqlite.integrations.django.options import task_options
from mqlite.integrations.django.resumable import asignal, get_job, job, signal

__all__ = ["asignal", "get_job", "job", "signal", "task_options"]
