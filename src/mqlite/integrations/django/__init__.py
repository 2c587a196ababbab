"""A Django app: the backend `backend.MqliteBackend` for Tasks, and `manage.py mqlite_worker`."""

from mqlite.integrations.django.options import task_options

__all__ = ["task_options"]
