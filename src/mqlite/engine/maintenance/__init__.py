"""Periodic background work: expiring leases and messages, and deleting old rows."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(__name__, "cleanup_records", "janitor", "retention", "sweeps")
