"""Operations on messages: send, publish, receive, settle, renew, browse and redrive."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(
        __name__,
        "batching",
        "browse",
        "claimed",
        "deadletters",
        "deliveries",
        "dependents",
        "delivery_status",
        "job_results",
        "publishing",
        "receive",
        "receive_attempts",
        "undo_claims",
        "renew",
        "restoring",
        "settle",
        "settle_batch",
    )
