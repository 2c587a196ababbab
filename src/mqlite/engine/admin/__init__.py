"""Administration of queues, topics and access keys, and counts over all queues."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer

if not TYPE_CHECKING:
    __getattr__ = defer(__name__, "inventory", "keys", "queues", "topics")
