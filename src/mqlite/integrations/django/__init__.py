"""A Django app: the backend `backend.MqliteBackend` for Tasks, and `manage.py mqlite_worker`."""

from mqlite.integrations.django.options import task_options
from mqlite.integrations.django.resumable import asignal, get_job, job, signal

__all__ = ["asignal", "get_job", "job", "signal", "task_options"]
