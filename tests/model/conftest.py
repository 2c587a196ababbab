from __future__ import annotations

import pytest

from mqlite.engine import sizes
from mqlite.engine.maintenance import janitor
from mqlite.engine.messages import deadletters, receive, settle_batch
from mqlite.engine.messages.views import browse
from mqlite.engine.state import delayed, failure_history, finished

from .strategies import ANSWER_BYTES, MAX_FAILURES


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bounds so small that a handful of messages crosses them: chunks of two, answers of a
    few large bodies."""
    # Lease expiry keeps its size. Which leases share a chunk is unspecified, and a message whose
    # predecessor has become a dead letter in an earlier chunk uses an attempt.
    for module in (delayed, deadletters, finished, janitor, settle_batch):
        monkeypatch.setattr(module, "CHUNK_ROWS", 2)
    monkeypatch.setattr(failure_history, "MAX_FAILURES_PER_MESSAGE", MAX_FAILURES)
    for module in (browse, receive, sizes):
        monkeypatch.setattr(module, "MAX_RESPONSE_BYTES", ANSWER_BYTES)
