"""Transactions that the application holds open, on mqlite's connection or its own."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(__name__, "joined")
