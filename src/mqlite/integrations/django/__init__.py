"""A Django app: the backend `backend.MqliteBackend` for Tasks, and `manage.py mqlite_worker`."""

from mqlite.integrations.django.options import task_options
from mqlite.integrations.django.resumable import asignal, job, signal

__all__ = ["asignal", "job", "signal", "task_options"]
