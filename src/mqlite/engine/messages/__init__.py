"""Operations on messages: send, publish, receive, settle, renew, browse and redrive."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    # These modules are imported on first use, so that a program that only sends starts faster.
    __getattr__ = defer_submodules(
        __name__,
        "batching",
        "claim_sql",
        "claimed",
        "deadletters",
        "deferred_receives",
        "deliveries",
        "delivery_status",
        "dropped",
        "dependents",
        "fan_out",
        "filter_errors",
        "job_results",
        "publishing",
        "receive",
        "receive_attempts",
        "redriving",
        "renew",
        "replay_copying",
        "restoring",
        "settle",
        "settle_batch",
        "successors",
        "undo_claims",
    )
