"""Assigns wake-ups to NOTIFY channels, so that a process receives only those that it may wait for.

A payload is a comma-separated list of *words*. A queue's id wakes one of its receivers. A negated
id wakes all waiters of that queue or `Signal`. Every listener subscribes to the schema's common
channel, which is the only one that version 0.2 and `mqlite_send` use.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from mqlite.engine.steps import Signal

FOLLOW_UP: Final = "0"
"""The word for a commit that has left follow-up work. No queue has this id."""
MAY_NOTIFY: Final = "current_setting('mqlite.notify', true) IS DISTINCT FROM 'off'"
"""A caller turns this setting off for two-phase commit, since PREPARE TRANSACTION fails after
NOTIFY."""
NOTIFY: Final = (
    f"SELECT pg_notify(key, value) FROM json_each_text($1::text::json) WHERE {MAY_NOTIFY}"
)

_QUEUE_CHANNELS: Final = 256
_MAX_WORDS: Final = 500
"""The limit for one notification, whose payload holds 8,000 bytes. The next poll covers the
rest."""


def common_channel(schema: str) -> str:
    return f"mqlite_{blake2b(schema.encode(), digest_size=8).hexdigest()}"


def channel_for(common: str, id_: int) -> str:
    """Returns the channel of a queue or a `Signal`."""
    if not id_ or id_ >= Signal.FIRST_RARE:
        return common
    return f"{common}_signals" if id_ >= Signal.FIRST else f"{common}_{id_ % _QUEUE_CHANNELS}"


def notifications(common: str, words: Iterable[str], *channels: str) -> tuple[str]:
    """Returns the parameters of `NOTIFY` for these words. Each of `channels` is notified even if it
    has no words."""
    by_channel: dict[str, list[str]] = defaultdict(list, {channel: [] for channel in channels})
    for word in sorted(words, key=len):
        by_channel[channel_for(common, abs(int(word)))].append(word)
    return (json.dumps({name: ",".join(some[:_MAX_WORDS]) for name, some in by_channel.items()}),)
