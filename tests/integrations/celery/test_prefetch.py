"""How far a channel claims ahead."""

import pytest

from mqlite.integrations.celery import prefetch


@pytest.mark.parametrize(("task_s", "claims_ahead"), [(0.001, True), (0.1, False)])
def test_only_slow_tasks_keep_a_distant_worker_from_claiming_ahead(
    monkeypatch, task_s, claims_ahead
):
    now = 0.0
    monkeypatch.setattr(prefetch, "monotonic", lambda: now)
    window = prefetch.PrefetchWindow()
    window.limit = 4
    for _ in range(30):
        began_at, now = now, now + 0.06
        window.discount_wait_for_claim(began_at)
        window.last_settled_at = now = now + 4 * task_s
        window.settled_count += 4
        window.update_claim_ahead()
    assert (window.claim_ahead_count > 0) == claims_ahead
