"""Explains that an override has changed the period of a rate or quota that it did not name.

A key has one period for both. So `rate=1, per="1s"` also turns a quota of 1,000 a minute into one
of 1,000 a second.
"""

from __future__ import annotations

import shlex

from mqlite.durations import format_duration
from mqlite.engine.state.limits.slot_queries import Override
from mqlite.types.jobs import MAX_CONCURRENCY_OR_RATE, MAX_QUOTA


def describe(key: str, own: Override, old: Override, given: Override) -> str:
    """Returns the resulting numbers and the fix, or "" if the omitted bound keeps its meaning.

    `own` has the numbers of the key's jobs, and `old` is the override before the change. `given`
    has a period, and either a rate or a quota.
    """
    passed, omitted = ("rate", "quota") if given.rate else ("quota", "rate")
    is_overridden = bool(getattr(old, omitted))
    number = getattr(old, omitted) or getattr(own, omitted)
    intended_ms = old.period_ms(own.per_ms) if is_overridden else own.per_ms
    if not number or intended_ms in (0, given.per_ms):
        return ""
    # The fix uses the longer period, because a number that is scaled down could fall below 1.
    period_ms = max(intended_ms, given.per_ms)
    fix = {passed: getattr(given, passed) * period_ms // given.per_ms}
    if is_overridden or period_ms != intended_ms:
        fix[omitted] = number * period_ms // intended_ms
    highest = {"rate": MAX_CONCURRENCY_OR_RATE, "quota": MAX_QUOTA}
    flags = " ".join(f"--{name} {min(value, highest[name])}" for name, value in fix.items())
    # A longer period also lets the jobs use all of its allowance in one burst.
    average = "" if period_ms == intended_ms else " on average, though not in bursts"
    return (
        f"limit {key!r} has one period for its rate and its quota, so it now allows a rate of"
        f" {given.rate or number} and a quota of {given.quota or number} per"
        f" {format_duration(given.per_ms)}; to keep the {omitted} at {number} per"
        f" {format_duration(intended_ms)}{average}, use: mqlite limits set {shlex.quote(key)}"
        f" {flags} --per {format_duration(period_ms)}"
    )
