from __future__ import annotations

import pytest

from mqlite.engine import (
    activation,
    browse,
    deadletters,
    finished,
    history,
    janitor,
    leases,
    receive,
    settle_batch,
    sizes,
)

from .strategies import ANSWER_BYTES, MAX_FAILURES


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bounds so small that a handful of messages crosses them: chunks of two, answers of a
    few large bodies."""
    for module in (activation, deadletters, finished, janitor, leases, settle_batch):
        monkeypatch.setattr(module, "CHUNK", 2)
    monkeypatch.setattr(history, "KEPT", MAX_FAILURES)
    for module in (browse, receive, sizes):
        monkeypatch.setattr(module, "RESPONSE_BODY_BYTES", ANSWER_BYTES)
