"""Background passes that expire, retain and clean up."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(__name__, "janitor", "retention", "sweeps")
