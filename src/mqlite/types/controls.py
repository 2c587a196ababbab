"""Paused tasks, and limits with their overrides."""

from __future__ import annotations

from typing import Final

import msgspec

LIMITS_PER_PAGE: Final = 200


class PausedTask(msgspec.Struct, kw_only=True):
    """A paused task, with the number of due jobs that are `held`."""

    name: str
    held: int = 0
    changed_at_ms: int = 0
    changed_by: str = ""


class LimitOverride(msgspec.Struct, kw_only=True):
    """What `set_limit` has set. Where a number is 0, each job's own number applies."""

    concurrency: int = 0
    rate: int = 0
    per_ms: int = 0
    paused: bool = False
    paused_until_ms: int = 0
    """When the pause ends by itself, or 0."""
    changed_at_ms: int = 0
    changed_by: str = ""


class LimitInfo(msgspec.Struct, kw_only=True):
    """A limit key. The numbers are those that its next job was enqueued with, or 0 without a job."""

    key: str
    concurrency: int = 0
    rate: int = 0
    per_ms: int = 0
    override: LimitOverride | None = None
    running: int = 0
    waiting: int = 0
    """The due jobs that wait for a slot or a worker."""
