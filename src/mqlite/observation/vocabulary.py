"""The label values of an observation.

They are fixed, so that dashboards can rely on them. Queue names are the only labels that come from
users.
"""

from __future__ import annotations

from typing import Final, Literal, get_args

AccessLevel = Literal["embedded", "manage", "monitor", "anonymous"]
"""The access level of whoever requested the observation; `embedded` means the program that opened
the database."""

CollectionState = Literal["available", "unavailable"]
"""Whether counting the queues' messages succeeded."""
HttpState = Literal["available", "not_applicable"]
"""Whether there are request metrics, which only a broker has."""
OperationKind = Literal["read", "write", "transaction"]
StorageOutcome = Literal["ok", "error", "rejected", "outcome_unknown"]
"""How a storage operation ended. `rejected` means that it was invalid, or that the application
rolled it back. `outcome_unknown` means that the response to its commit was lost."""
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
"""The label under which the metrics count a failed storage operation."""
FailureCategory = Literal[
    # Only for a database server:
    "authentication",
    "rate_limit",
    "unavailable",
    "dns",
    "tls",
    "timeout",
    "protocol",
    # For any database:
    "constraint",
    "schema",
    "storage",
    "busy",
    "interrupted",
    "outcome_unknown",
    "application",
    "other",
]
"""The likely cause of a failure. Logs and error details show it; nothing is counted by it."""

TaskOutcome = Literal["never", "ok", "failed", "interrupted"]
"""How the latest run of a maintenance task ended."""
FilterStage = Literal["compile", "evaluate"]
"""The stage at which a subscription's filter failed."""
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
    "snoozed",  # postponed on purpose, without a failure
    "released",  # unlocked without counting the delivery
    "restored",  # put back after a receive-and-delete was undone
    "deferred",
    "rejected",
    "dead_lettered",
    "ttl_discarded",
    "retention_deleted",
    "purged",
    "canceled",
    "redriven",  # requeued after being a dead letter
    "lock_expired",
    "recovered",  # taken back from a process that has ended
    "activated",  # no longer waiting for its scheduled time
)
"""The message events that are counted.

The Go version of mqlite lacks `snoozed`, `released` and `restored`. They are counted here so that
the numbers of deliveries and of their outcomes add up.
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
