"""Neither a bulk retry nor a redrive runs a failed job that its parent or a rerun has done without."""

import warnings

import pytest

import mqlite
from mqlite import current_task, testing
from mqlite.engine.messages import deadletters


class Orders:
    """Parents whose child job fails during an outage."""

    def __init__(self, app):
        self.app, self.is_down, self.effects = app, True, []
        self.ship = app.task(self._ship, name="ship", retries=0)
        self.fulfill = app.task(self._fulfill, name="fulfill", retries=0)

    def _ship(self, order):
        if self.is_down:
            raise ConnectionError
        self.effects.append(f"ship {order}")

    def _fulfill(self, how):
        task, calls = current_task(), [self.ship.job(how)]
        if how in ("import", "fail fast"):
            task.gather("ship", calls, return_exceptions=True, fail_fast=how == "fail fast")
            return
        try:
            task.gather("ship", calls)
        except mqlite.JobFailed:
            task.step("refund", int)
            if how == "raise":
                raise

    def fail(self, *ways):
        for how in ways:
            self.fulfill.enqueue(how)
            testing.work(self.app)
        self.is_down = False


@pytest.mark.parametrize("action", ["retry", "redrive"])
def test_only_a_child_that_is_still_needed_runs_again(stored_app, action):
    orders, mq = Orders(stored_app), stored_app.mq
    orders.fail("refund", "import", "fail fast", "raise")
    if action == "retry":
        with warnings.catch_warnings(action="ignore"):
            mq.retry_matching(queue="default")
    else:
        preview = mq.redrive("default", dry_run=True)
        assert (preview.count, preview.left_out) == (3, 2)
        assert mq.redrive("default") == preview
    testing.work(stored_app)
    assert sorted(orders.effects) == ["ship import", "ship raise"]


@pytest.mark.parametrize("page_size", [1, 2, 100])
@pytest.mark.parametrize("limit", [0, 1, 2, 9])
@pytest.mark.parametrize("by_number", [False, True])
def test_a_dry_run_counts_what_the_redrive_does(app, monkeypatch, page_size, limit, by_number):
    monkeypatch.setattr(deadletters, "_MAX_PREVIEWED_JOBS", page_size)
    Orders(app).fail("refund", "import", "refund", "refund", "import", "refund")
    dead = app.mq.peek("default", state="dead_lettered")
    numbers = [each.seq_number for each in dead] if by_number else None
    preview = app.mq.redrive("default", numbers, max_messages=limit, dry_run=True)
    assert (preview.count, preview.left_out) == {1: (1, 1), 2: (2, 3)}.get(limit, (2, 4))
    assert app.mq.redrive("default", numbers, max_messages=limit) == preview


def test_a_redrive_leaves_out_the_original_of_a_rerun_but_its_id_still_retries_it(stored_app):
    orders = Orders(stored_app)
    original = orders.ship.enqueue(7)
    testing.work(stored_app)
    original.rerun()
    testing.work(stored_app)
    orders.is_down = False
    result = stored_app.mq.redrive("default")
    testing.work(stored_app)
    assert (result.count, result.left_out, orders.effects) == (1, 1, ["ship 7"])
    with warnings.catch_warnings(action="ignore"):
        original.retry()
    original.result()
