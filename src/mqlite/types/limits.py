"""Limits on the size of requests and responses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

MAX_SEND_MESSAGES: Final = 100_000
"""The most messages in one send. `MAX_SEND_BYTES` limits their total size."""
MAX_SEND_BYTES: Final = 1024 * 1024 * 1024
MAX_LIST_ITEMS: Final = 1_000_000
"""The most items in a list argument that has no stricter limit."""
MAX_SUBSCRIPTION_PAGE: Final = 1000
MAX_SUBSCRIPTIONS: Final = 10_000
MAX_FAN_OUT: Final = 1_000_000
"""The most deliveries that one call creates in the subscriptions of a topic."""
MAX_RECEIVE_BATCH: Final = 256
"""The most messages in one receive."""
MAX_WAIT_MS: Final = 20_000
"""The longest wait of one long poll."""
MAX_RENEW_BATCH: Final = 512
MAX_DEFERRED_BATCH: Final = 10_000
MAX_PEEK_MESSAGES: Final = 1000
DEFAULT_PEEK_MESSAGES: Final = 32
MAX_NAME_BYTES: Final = 255
MAX_PRIORITY: Final = 1000
MAX_ERROR_BYTES: Final = 16 * 1024
DEFAULT_MAX_MESSAGE_BYTES: Final = 1024 * 1024
"""The default limit on a message's body."""
SIZE_SETTING: Final = "max_message_bytes, or a broker's MQLITE_MAX_MESSAGE_BYTES"
"""How an error names the setting of that limit."""
MAX_TEXT_BYTES: Final = 64 * 1024
"""The limit on each text field of a message, such as `subject`."""
MAX_PROPERTIES: Final = 2_000
MAX_PROPERTIES_BYTES: Final = 1024 * 1024
MAX_RESPONSE_BYTES: Final = 32 * 1024 * 1024
"""A response includes no further messages once their bodies, properties and text fields reach this
size."""

ReserveMemory = Callable[[int], object]
"""A callback that limits the memory that responses use. A reader calls it with the size of the
messages in bytes before it loads them. It raises an error to refuse the read."""

MAX_REDRIVE_FILTER_ERRORS: Final = 1000
"""A redrive with a limit stops early after its subscription's filter has failed this often."""
