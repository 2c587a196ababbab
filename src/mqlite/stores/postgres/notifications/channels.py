"""Which notification channel carries which word, so that a process hears only what it may wait for.

A word is the id of a queue, which asks one of its receivers to claim; or a negative number, which wakes
all who wait on that queue or `Signal`. Every listener has the schema's common channel. Version 0.2 and
`mqlite_send` use only that one.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from mqlite.engine.steps import Signal

FOLLOW_UP: Final = "0"
"""No queue's id: the word for a commit that has left follow-ups."""
MAY_NOTIFY: Final = "current_setting('mqlite.notify', true) IS DISTINCT FROM 'off'"
"""A caller turns it off in a transaction that it will prepare: PostgreSQL refuses that after NOTIFY."""
NOTIFY: Final = (
    f"SELECT pg_notify(key, value) FROM json_each_text($1::text::json) WHERE {MAY_NOTIFY}"
)

_QUEUE_CHANNELS: Final = 256
_MOST_WORDS: Final = 500
"""In one notification, whose payload is limited to 8,000 bytes. The next poll finds the rest."""


def common_channel(schema: str) -> str:
    return f"mqlite_{blake2b(schema.encode(), digest_size=8).hexdigest()}"


def channel_for(common: str, id_: int) -> str:
    """The channel of a queue or a `Signal`."""
    if not id_ or id_ >= Signal.FIRST_RARE:
        return common
    return f"{common}_signals" if id_ >= Signal.FIRST else f"{common}_{id_ % _QUEUE_CHANNELS}"


def notifications(common: str, words: Iterable[str], *channels: str) -> tuple[str]:
    """The parameters of `NOTIFY` for these words, and for an empty notification on each of `channels`."""
    by_channel: dict[str, list[str]] = defaultdict(list, {channel: [] for channel in channels})
    for word in sorted(words, key=len):
        by_channel[channel_for(common, abs(int(word)))].append(word)
    return (json.dumps({name: ",".join(some[:_MOST_WORDS]) for name, some in by_channel.items()}),)
