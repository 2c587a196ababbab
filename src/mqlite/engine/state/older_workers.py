"""Names the running workers whose version would ignore a feature."""

from __future__ import annotations

from typing import Final

import msgspec

from mqlite.engine.statements import Sql
from mqlite.engine.steps import GET_TIME, OperationSteps, Statement
from mqlite.types.activity import WORKER_DEAD_AFTER_MS, WorkerReport, name_workers_below

_FEATURE_LEVEL_OF_SETTINGS: Final = 2
"""That of `block_on_dead_letter`, `retain` and paused properties."""
_FEATURE_LEVEL_OF_QUOTAS: Final = 4

SELECT_LIVE_WORKERS: Final = Sql.no_lock(
    "SELECT report FROM mqlite_workers WHERE stopped = 0 AND seen_at > ?"
)


def read_live() -> OperationSteps[list[WorkerReport]]:
    rows = yield Statement(SELECT_LIVE_WORKERS, ((yield GET_TIME) - WORKER_DEAD_AFTER_MS,))
    return [msgspec.json.decode(report, type=WorkerReport) for (report,) in rows]


def name_ignoring_settings() -> OperationSteps[str]:
    return name_workers_below(_FEATURE_LEVEL_OF_SETTINGS, (yield from read_live()))


def describe_ignored_quotas() -> OperationSteps[str]:
    names = name_workers_below(_FEATURE_LEVEL_OF_QUOTAS, (yield from read_live()))
    return names and (
        "workers of an older version ignore quota and share_concurrency, so jobs can exceed them"
        f" until you upgrade these: {names}"
    )
