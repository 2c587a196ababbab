"""Operations that only read a queue's messages, for example to list or count them."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    # These modules are imported on first use, so that a program that only sends starts faster.
    __getattr__ = defer_submodules(
        __name__, "browse", "delivery_listing", "paging", "queue_stats", "successors"
    )
