"""Tools for operators: backup, restore, copy, import, integrity check and health probes."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(__name__, "health", "integrity_check")
