"""Retrying the jobs of a failed gather, and gathers that would never end."""

import msgspec
import pytest

import mqlite
from contract.looks import DAY, HOUR, one, states
from contract.test_steps import ask
from mqlite import chain, job
from mqlite.requests.jobs import CanceledJobs
from mqlite.requests.resumable import Gather, Park, SaveCheckpoint


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q")
    mq.create_queue("kids")


def gather(mq, queue, *children):
    ask(mq, Gather, one(mq, queue), name="all", jobs=[*children])


def fail_in_gather(mq, child_id, *, fatal=True):
    """Does what a worker does when the gather raises, and the job has attempts left."""
    message = one(mq, "q")
    ask(
        mq,
        SaveCheckpoint,
        message,
        kind="gather",
        name="all",
        value=msgspec.to_builtins(mq.get_job(child_id)),
        fatal=fatal,
    )
    message.abandon(delay="1h")


@pytest.mark.parametrize("bulk", [False, True])
def test_a_retry_repairs_parents_that_wait_for_their_next_attempt(mq, bulk):
    mq.enqueue("q", id="top", subject="top")
    gather(mq, "q", job("q", id="middle"))
    gather(mq, "q", job("kids", id="leaf"))
    one(mq, "kids").reject("down")
    one(mq, "q").reject("its child failed")
    fail_in_gather(mq, "middle")
    mq.redrive("q")
    fail_in_gather(mq, "leaf")
    if bulk:
        assert mq.retry_matching(task="top", restore=True) == 1
    else:
        mq.retry_job("top")
    assert states(mq, "top", "middle", "leaf") == ["queued"] * 3
    with pytest.raises(mqlite.InvalidArgument, match="is queued"):
        mq.retry_job("top")


@pytest.mark.parametrize("fatal", [True, False])
def test_only_an_unhandled_failure_ends_when_the_child_is_retried(world, mq, fatal):
    mq.enqueue("q", id="top")
    gather(mq, "q", job("kids", id="leaf"))
    one(mq, "kids").reject("down")
    fail_in_gather(mq, "leaf", fatal=fatal)
    assert mq.list_steps("top")[0].state == "failed"
    mq.redrive("kids")
    assert mq.list_steps("top")[0].state == ("waiting" if fatal else "failed")
    world.later(HOUR)
    gather(mq, "q")
    assert states(mq, "top") == ["blocked" if fatal else "queued"]
    one(mq, "kids").complete()
    assert mq.list_steps("top")[0].state == ("completed" if fatal else "failed")


@pytest.mark.parametrize("retain", [0, "1h"])
def test_only_its_own_retry_revives_a_canceled_child(mq, retain):
    mq.create_queue("kids", retain_completed=retain)
    mq.enqueue("q", id="top")
    options = {"group_id": "g", "unique": "u", "properties": {"tenant": "7"}}
    gather(
        mq, "q", *chain(job("kids", "x" * 200_000, id="stuck", **options), job("kids", id="next"))
    )
    gather(mq, "kids", *chain(job("kids", id="a"), job("kids", id="b")))
    mq.cancel_job("stuck")
    fail_in_gather(mq, "stuck")
    mq.retry_job("top")
    assert states(mq, "stuck", "next", "a", "b") == ["canceled"] * 4
    assert sorted(mq.retry_job("stuck").restored) == ["a", "b", "next"]
    assert states(mq, "stuck", "next", "a", "b") == ["queued", "blocked", "queued", "blocked"]
    message = one(mq, "kids")
    assert (len(message.body), message.group_id) == (200_000, "g")
    assert message.properties["tenant"] == "7"
    assert mq.enqueue("kids", unique="u").id == "stuck"


def test_the_retry_of_a_predecessor_does_not_revive_a_canceled_child(mq):
    mq.enqueue("q")
    gather(mq, "q", *chain(job("kids", id="a"), job("kids", id="b")))
    mq.cancel_job("b")
    one(mq, "kids").reject("down")
    with pytest.raises(mqlite.InvalidArgument, match="is canceled"):
        mq.retry_job("b")
    assert not mq.retry_job("a").restored
    assert mq.retry_job("b").state == "blocked"


def test_a_revived_child_has_a_new_lease_and_slot(mq):
    mq.enqueue("q")
    gather(mq, "q", job("kids", id="c", limit=mqlite.limit("k", concurrency=1)))
    running = one(mq, "kids")
    mq.cancel_job("c")
    assert mq.retry_job("c").state == "queued"
    with pytest.raises(mqlite.LockLost):
        running.complete()
    assert mq.do(CanceledJobs(queue="kids")) == []
    assert one(mq, "kids").job_id == "c"


def test_a_child_that_cannot_run_again_is_refused(world, mq):
    mq.enqueue("q", id="top")
    gather(
        mq,
        "q",
        job("q", id="middle"),
        job("kids", id="secret", keep_arguments=False),
        job("kids", id="late"),
    )
    gather(mq, "q", job("q", id="leaf", retain="1s"))
    one(mq, "q").complete()
    for child in "middle", "secret", "late":
        mq.cancel_job(child)
    world.later(DAY)
    for child, cause in ("secret", "arguments are gone"), ("middle", "'leaf', which is no longer"):
        with pytest.raises(mqlite.InvalidArgument, match=cause):
            mq.retry_job(child)
    one(mq, "q").complete()
    with pytest.raises(mqlite.InvalidArgument, match="only a failed job"):
        mq.retry_job("late")


@pytest.mark.parametrize("key", ["unique", "group_id", "id"])
def test_a_cycle_among_unrelated_jobs_is_named(mq, key):
    for name in "abc":
        mq.enqueue("q", **{"id": name, key: name})
    gather(mq, "q", job("q", **{key: "b"}))
    gather(mq, "q", job("q", **{key: "c"}))
    with pytest.raises(mqlite.InvalidArgument, match=r"cycle: job 'c'.*job 'a'.*job 'b'.*job 'c'"):
        gather(mq, "q", job("q", **{key: "a"}))
    assert (states(mq, "c"), mq.list_steps("c")) == (["running"], [])


def test_a_cycle_through_the_middle_of_a_group_is_found(mq):
    mq.enqueue("q", id="top")
    mq.enqueue("kids", group_id="g")
    mq.enqueue("kids", id="later", group_id="g", after="top")
    with pytest.raises(
        mqlite.InvalidArgument, match="behind job 'later', which comes after job 'top'"
    ):
        gather(mq, "q", job("kids", group_id="g"))


@pytest.mark.parametrize("kind", ["sleep", "wait", ""])
def test_a_run_counts_for_a_rate_although_its_wait_is_over(world, mq, kind):
    mq.enqueue("q", id="j", limit=mqlite.limit("api", rate=2, per="1h"))
    mq.signal_job("j", "go")
    for _ in range(2):
        ask(mq, Park, one(mq, "q"), kind=kind, name="go")
    assert states(mq, "j") == ["limited"]
    world.later(HOUR)
    assert one(mq, "q").delivery_count == 1
