"""Public types of the key-value store, in which programs keep data such as results or progress next
to their queues."""

from __future__ import annotations

from typing import Final

import msgspec

MAX_KEYS: Final = 1000
"""The most keys in one read or deletion."""
PAGE_ITEMS: Final = 1000
PAGE_BYTES: Final = 2 * 1024 * 1024
"""A response ends with the value or item that reaches this size."""

# The keys of mqlite's own values. A broker protects them from keys without `manage`.
TASK_FACTS_PREFIX: Final = "mqlite.task:"
FAILURE_HANDLER_PREFIX: Final = "mqlite.on-failure:"
RESULT_WAIT_PREFIX: Final = "mqlite.waits-for-result."
DROPPED_MESSAGES_KEY: Final = "mqlite/dropped"


class StoredValue(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a key. `version` increases with each write. `item_count` is the length of the
    key's list. `expires_at_ms` is 0 if the key never expires."""

    key: str
    version: int
    data: bytes = b""
    item_count: int = 0
    expires_at_ms: int = 0

    def __repr__(self) -> str:
        """Omits the data, which may be large or confidential."""
        return f"<StoredValue {self.key!r} version={self.version} data={len(self.data)} bytes>"
