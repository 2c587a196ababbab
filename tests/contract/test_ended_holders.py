"""A job that ends while it has a slot stays ended, although its parent wants that slot."""

import pytest

import mqlite
from contract.looks import one, states
from contract.test_steps import ask
from mqlite.requests.resumable import Gather


@pytest.mark.parametrize("ending", ["canceled", "failed"])
def test_a_parent_of_higher_priority_does_not_revive_its_child(world, mq, ending):
    limit = mqlite.limit("k", concurrency=1)
    mq.create_queue("q")
    mq.enqueue("q", id="parent", limit=limit, priority=1)
    child = mqlite.job("q", id="child", limit=limit, ttl=1)
    ask(mq, Gather, one(mq, "q"), name="all", jobs=[child])
    mq.cancel_job("child") if ending == "canceled" else world.later(2000)
    assert states(mq, "child", "parent") == [ending, "queued"]
