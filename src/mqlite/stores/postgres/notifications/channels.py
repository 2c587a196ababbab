"""Assigns wake-ups to NOTIFY channels, so that a process receives only those that it may wait for.

Callers wait on an *id*: that of a queue, or the number of a `WakeWaiters`, such as the end of a job. A
notification's payload is a comma-separated list of *words*. The word "7" wakes one receiver of
queue 7, and "-7" wakes all waiters on that id.

Every listener subscribes to the schema's *common* channel, which is the only one that version 0.2
and the SQL function `mqlite_send` use.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from mqlite.engine.steps import WakeWaiters

FOLLOW_UP_WAKE_CODE: Final = "0"
"""The word for a commit that has left work for a maintenance pass. No queue has this id."""
NOTIFY_ENABLED_CONDITION: Final = "current_setting('mqlite.notify', true) IS DISTINCT FROM 'off'"
"""SQL: whether notifications are enabled. An application turns them off for two-phase commit, since
PREPARE TRANSACTION fails after NOTIFY."""
NOTIFY: Final = f"SELECT pg_notify(key, value) FROM json_each_text($1::text::json) WHERE {NOTIFY_ENABLED_CONDITION}"
"""Sends one notification for each entry of a JSON object, which maps channels to payloads."""

_QUEUE_CHANNELS: Final = 256
_MAX_WORDS: Final = 500
"""The most words in one notification, whose payload holds 8,000 bytes. Further words are dropped,
and their waiters are woken by their own next poll."""


def common_channel(schema: str) -> str:
    return f"mqlite_{blake2b(schema.encode(), digest_size=8).hexdigest()}"


def channel_for(common: str, id_: int) -> str:
    """Returns the channel for an id. `FOLLOW_UP_WAKE_CODE` and rare signals use the common channel, all other
    signals share one, and queues are spread over `_QUEUE_CHANNELS`."""
    if not id_ or id_ >= WakeWaiters.FIRST_RARE:
        return common
    return f"{common}_signals" if id_ >= WakeWaiters.FIRST else f"{common}_{id_ % _QUEUE_CHANNELS}"


def build_notify_parameters(common: str, words: Iterable[str], *channels: str) -> tuple[str]:
    """Returns the parameters of `NOTIFY` for these words. Each of `channels` is notified even if it
    has no words."""
    by_channel: dict[str, list[str]] = defaultdict(list, {channel: [] for channel in channels})
    # Short words come first, so that `FOLLOW_UP_WAKE_CODE` is never dropped.
    for word in sorted(words, key=len):
        by_channel[channel_for(common, abs(int(word)))].append(word)
    return (
        json.dumps(
            {
                name: ",".join(channel_words[:_MAX_WORDS])
                for name, channel_words in by_channel.items()
            }
        ),
    )
