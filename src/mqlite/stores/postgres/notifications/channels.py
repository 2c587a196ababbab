"""Defines the PostgreSQL notifications with which one process wakes the waiters in others.

A thread or task waits on an id. That is either a queue's id, or a number that stands for a
*signal*: some other event, such as the end of a job. A notification's payload is a comma-separated
list of wake-up codes. The code "7" wakes one receiver of queue 7, and "-7" wakes all waiters on the
id 7.

The ids are spread over many NOTIFY channels, so that a process can listen to only those it needs.
In this file, "channel" means a NOTIFY channel.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Final

from mqlite.engine.effects import LIMIT_SLOT_DUE, Effect, WakeWaiters, WorkDue

_FOLLOW_UP_ID: Final = 0  # no queue has this id
FOLLOW_UP_WAKE_CODE: Final = str(_FOLLOW_UP_ID)
"""Announces a follow-up: work that an application's transaction has left for after its commit."""
FOLLOW_UP_DUE: Final = LIMIT_SLOT_DUE
"""The `WorkDue.kind` that marks follow-ups. The maintenance that runs them also handles the
concurrency and rate limits of jobs, so the two share one kind."""

NOTIFY_ENABLED_CONDITION: Final = "current_setting('mqlite.notify', true) IS DISTINCT FROM 'off'"
"""SQL: whether notifications are enabled. An application turns them off for two-phase commit, since
PREPARE TRANSACTION fails after NOTIFY."""
NOTIFY: Final = f"SELECT pg_notify(key, value) FROM json_each_text($1::text::json) WHERE {NOTIFY_ENABLED_CONDITION}"
"""Sends one notification for each entry of a JSON object, which maps channels to payloads."""

_QUEUE_CHANNEL_COUNT: Final = 256
_MAX_CODES_PER_NOTIFICATION: Final = 500
"""A payload holds only 8,000 bytes, so codes beyond this number are dropped. The next poll wakes
their waiters instead."""


def has_follow_ups(effects: Sequence[Effect]) -> bool:
    """Whether an application's transaction with these effects has recorded a follow-up."""
    return any(isinstance(effect, WorkDue) and effect.kind == FOLLOW_UP_DUE for effect in effects)


def common_channel(schema: str) -> str:
    """Returns the channel to which all listeners of a schema subscribe. Version 0.2 and the stored
    function `mqlite_send` use only this one."""
    return f"mqlite_{blake2b(schema.encode(), digest_size=8).hexdigest()}"


def channel_for(common_channel_name: str, id_: int) -> str:
    """Returns the channel on which the waiters on an id are woken."""
    # The two `WakeWaiters` constants are ids. They divide all ids into three ranges: queues, then
    # frequent signals, and then signals that are rarely sent.
    is_rare_signal = id_ >= WakeWaiters.FIRST_RARE_CHANNEL
    if id_ == _FOLLOW_UP_ID or is_rare_signal:
        return common_channel_name
    is_signal = id_ >= WakeWaiters.FIRST_CHANNEL
    if is_signal:
        return f"{common_channel_name}_signals"
    return f"{common_channel_name}_{id_ % _QUEUE_CHANNEL_COUNT}"


def build_notify_parameters(
    common_channel_name: str, wake_codes: Iterable[str], *, always_notify: Iterable[str] = ()
) -> tuple[str]:
    """Returns the parameters with which the statement `NOTIFY` sends these codes. The channels in
    `always_notify` get a notification even if there is no code for them."""
    codes_by_channel: dict[str, list[str]] = defaultdict(list, {name: [] for name in always_notify})
    # Sort short codes first, so that cutting a long list never drops `FOLLOW_UP_WAKE_CODE`.
    for code in sorted(wake_codes, key=len):
        id_ = abs(int(code))
        codes_by_channel[channel_for(common_channel_name, id_)].append(code)
    payload_by_channel = {
        channel: ",".join(codes[:_MAX_CODES_PER_NOTIFICATION])
        for channel, codes in codes_by_channel.items()
    }
    return (json.dumps(payload_by_channel),)
