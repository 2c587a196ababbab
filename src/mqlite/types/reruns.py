"""What a rerun would do."""

from __future__ import annotations

import msgspec

from mqlite.types.messages import OutMessage


class RerunPlan(msgspec.Struct, kw_only=True):
    """The result of `preview_rerun`. It names steps, gathers and waits, in the order of storing."""

    kept: list[str] = []
    """Those whose stored outcome the new job gets, so that they do not run again."""
    repeated: list[str] = []
    """Those that have run, and run again if the new job reaches them. A checkpoint is listed if
    the new job lacks it, and so repeats the work that it recorded."""
    unfinished: list[str] = []
    """Those of `repeated` that had not completed, because they raised or were interrupted."""
    warnings: list[str] = []


class RerunCalls(msgspec.Struct):
    """What a caller needs to compute a rerun's unique key: the original's key and both calls."""

    unique: str
    original: OutMessage
    corrected: OutMessage


class RerunSteps(msgspec.Struct):
    """The names that a job's rerun accepts in these two arguments."""

    from_step: list[str]
    keep: list[str]
    can_continue: bool = False
    """Whether it is a canceled workflow that a retry can continue, once its runs have stopped."""
