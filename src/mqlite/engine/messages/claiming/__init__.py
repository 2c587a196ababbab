"""The parts of `receive.claim`, which takes messages from a queue for a receiver."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(
        __name__,
        "followers",
        "plan",
    )
