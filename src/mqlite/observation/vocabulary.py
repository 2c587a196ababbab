"""The label values of an observation (a metrics snapshot).

They are fixed, so that dashboards can rely on them. Queue names are the only labels that come from
users.
"""

from __future__ import annotations

from typing import Final, Literal, get_args

AccessLevel = Literal["embedded", "manage", "monitor", "anonymous"]
"""The access level of whoever requested the observation; `embedded` means the program that opened
the database."""

CollectionState = Literal["available", "unavailable"]
HttpState = Literal["available", "not_applicable"]
OperationKind = Literal["read", "write", "transaction"]
StorageOutcome = Literal["ok", "error", "rejected", "outcome_unknown"]
ErrorCode = Literal[
    "canceled",
    "closed",
    "busy",
    "connection",
    "full",
    "corrupt",
    "io",
    "application",
    "outcome_unknown",
    "other",
]
FailureCategory = Literal[
    "authentication",
    "rate_limit",
    "unavailable",
    "dns",
    "tls",
    "timeout",
    "protocol",
    "constraint",
    "schema",
    "storage",
    "busy",
    "interrupted",
    "outcome_unknown",
    "application",
    "other",
]
"""The categories of failure. The first seven apply only to a database server, never to a local
file."""

TaskOutcome = Literal["never", "ok", "failed", "interrupted"]
FilterStage = Literal["compile", "evaluate"]
AuthenticationOutcome = Literal[
    "success",
    "missing",
    "invalid",
    "expired",
    "revoked",
    "permission_denied",
    "backend_error",
]

MESSAGE_EVENTS: Final = (
    "enqueued",
    "scheduled",
    "deduplicated",
    "dedup_conflict",
    "delivered",
    "redelivered",
    "completed",
    "receive_deleted",
    "abandoned",
    "snoozed",
    "released",
    "restored",
    "deferred",
    "rejected",
    "dead_lettered",
    "ttl_discarded",
    "retention_deleted",
    "purged",
    "canceled",
    "redriven",
    "lock_expired",
    "recovered",
    "activated",
)
"""The message events that are counted.

Three of them ensure that every delivery has an outcome. The Go version of mqlite lacks these:

- `snoozed`: postponed on purpose, without a failure.
- `released`: unlocked without counting the delivery.
- `restored`: put back after an undone receive-and-delete.
"""

FILTER_EVENTS: Final[dict[str, FilterStage]] = {
    "filter_uncompiled": "compile",
    "filter_failed": "evaluate",
}
"""The events for a filter that failed, and the stage at which it did. They are counted separately
from message events."""

OPERATION_KINDS: Final[tuple[OperationKind, ...]] = get_args(OperationKind)
ERROR_CODES: Final[tuple[ErrorCode, ...]] = get_args(ErrorCode)
FILTER_STAGES: Final[tuple[FilterStage, ...]] = get_args(FilterStage)
AUTHENTICATION_OUTCOMES: Final[tuple[AuthenticationOutcome, ...]] = get_args(AuthenticationOutcome)

STORAGE_RESULTS: Final[tuple[tuple[StorageOutcome, str], ...]] = (
    ("ok", ""),
    *(("error", code) for code in ERROR_CODES if code not in ("application", "outcome_unknown")),
    ("rejected", "application"),
    ("outcome_unknown", "outcome_unknown"),
)
"""Every possible pair of a storage operation's outcome and error code."""

MAINTENANCE_TASKS: Final = (
    "locks",
    "scheduled",
    "ttl",
    "dedup",
    "receipts",
    "retention",
    "reclaim",
)
"""The maintenance tasks that every observation reports; a store may have more."""

REQUEST_BUCKET_BOUNDS_S: Final = (
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1,
    2.5,
    5,
    10,
    20,
)
"""The upper bounds of the histogram buckets for HTTP requests, in seconds. They match the Go
version of mqlite, because dashboards depend on them."""

STORAGE_BUCKET_BOUNDS_S: Final = (0.0001, 0.00025, 0.0005, *REQUEST_BUCKET_BOUNDS_S)
"""The upper bounds for storage operations and maintenance passes, in seconds. They start lower,
because most take less than a millisecond."""
