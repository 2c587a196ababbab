"""Builds the PostgreSQL notifications with which one process wakes the waiters in other processes.

PostgreSQL delivers a notification to every process that listens on the notification's channel. The
ids are spread over many channels, so that a process receives few notifications that it does not
need.

A process notifies after its commit: immediately, or every 20 ms above 500 wake-ups a second.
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
"""The wake code that asks background maintenance to run follow-ups."""
FOLLOW_UP_DUE: Final = LIMIT_SLOT_DUE
"""The name of the timer for the maintenance task that runs follow-ups. The same task also handles
the concurrency and rate limits of jobs, which gave the timer its name."""

NOTIFY_ENABLED_CONDITION: Final = "current_setting('mqlite.notify', true) IS DISTINCT FROM 'off'"
"""An SQL condition that is true unless the application has turned notifications off. An application
that uses two-phase commit must turn them off, because PREPARE TRANSACTION fails after NOTIFY."""
NOTIFY: Final = f"SELECT pg_notify(key, value) FROM json_each_text($1::text::json) WHERE {NOTIFY_ENABLED_CONDITION}"
"""Sends one notification for each entry of a JSON object, which maps channels to payloads."""

_QUEUE_CHANNEL_COUNT: Final = 256
_MAX_CODES_PER_NOTIFICATION: Final = 500
"""PostgreSQL limits a payload to 8,000 bytes, so any further codes are dropped. The waiters that
miss their code are woken later, by polling."""


def has_follow_ups(effects: Sequence[Effect]) -> bool:
    """Whether an application's transaction has postponed any work as a follow-up."""
    return any(isinstance(effect, WorkDue) and effect.kind == FOLLOW_UP_DUE for effect in effects)


def common_channel(schema: str) -> str:
    """Returns the channel on which all processes that use this database schema listen. The SQL
    function `mqlite_send` sends all its notifications on this channel."""
    return f"mqlite_{blake2b(schema.encode(), digest_size=8).hexdigest()}"


def channel_for(common_channel_name: str, id_: int) -> str:
    """Returns the channel on which the waiters on an id are woken."""
    # The ids form three ranges. (The two constants are ids, despite "CHANNEL" in their names.)
    #   from 1                     queues, which are spread over many channels
    #   from FIRST_CHANNEL         frequent signals, which share one channel
    #   from FIRST_RARE_CHANNEL    rare signals, which use the common channel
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
    # A payload keeps only its first codes. Sort by length, so that `FOLLOW_UP_WAKE_CODE` ("0") is
    # always among them.
    for code in sorted(wake_codes, key=len):
        id_ = int(code.lstrip("-?="))
        codes_by_channel[channel_for(common_channel_name, id_)].append(code)
    payload_by_channel = {
        channel: ",".join(codes[:_MAX_CODES_PER_NOTIFICATION])
        for channel, codes in codes_by_channel.items()
    }
    return (json.dumps(payload_by_channel),)
