"""Costs that count against a quota, and a cap for each share."""

import pytest

import mqlite
from contract.looks import HOUR, SECOND, one, states
from contract.test_limit_options import drain, start_all
from contract.test_steps import ask
from mqlite.requests.activity import Heartbeat
from mqlite.requests.controls import PauseOwnLimit
from mqlite.requests.receiving import Receive
from mqlite.types.activity import WorkerReport

MINUTE = 60 * SECOND
COUNTS = pytest.mark.parametrize("count", ["attempts", "starts"])


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q", lock_duration="1h")
    mq.create_queue("other", lock_duration="1h")


def costing(cost, **numbers):
    return mqlite.limit("k", **{"quota": 100, "cost": cost} | numbers)


def add(mq, ids, cost=None, *, queue="q", priority=0, **numbers):
    """The letters of each id are its share. With a cost, the quota is 100 a minute by default."""
    if cost is not None:
        numbers = {"quota": 100, "cost": cost} | numbers
    limits = {
        id_: mqlite.limit("k", share=id_.strip("0123456789"), **numbers) for id_ in ids.split()
    }
    mq.enqueue_batch(
        mqlite.job(queue, "{}", id=id_, priority=priority, limit=limit, properties={"id": id_})
        for id_, limit in limits.items()
    )


def started(mq):
    return " ".join(sorted(message.job_id for message in start_all(mq)))


def used(mq):
    return mq.list_limits()[0].quota_used


@COUNTS
def test_a_quota_alone_bounds_the_cost_of_any_period(world, mq, count):
    add(mq, "1 2 3 4 5", 40, count=count)
    assert (drain(mq), used(mq)) == ("1 2", 80)
    world.later(MINUTE - 1)
    assert drain(mq) == ""
    world.later(1)
    assert drain(mq) == "3 4"


def test_a_cap_alone_passes_over_its_share(mq):
    add(mq, "a1 a2 a3 a4 b1", share_concurrency=2)
    first = one(mq, "q")
    assert started(mq) == "a2 b1"
    first.complete()
    assert started(mq) == "a3"
    add(mq, "b2 b3 b4", share_concurrency=3)
    assert started(mq) == "b2 b3"


def test_capped_jobs_of_many_priorities_hide_no_other_share(mq):
    add(mq, "a0", share_concurrency=1), one(mq, "q")
    for priority in range(1, 20):
        add(mq, f"a{priority}", priority=priority, share_concurrency=1)
    add(mq, "b1", share_concurrency=1)
    assert started(mq) == "b1"


def test_many_shares_keep_their_caps(mq):
    add(mq, "1", concurrency=99)
    add(
        mq, " ".join(f"{'é' * size}{n}" for size in range(1, 41) for n in "12"), share_concurrency=1
    )
    *others, last = start_all(mq)
    last.complete()
    assert (len(others), started(mq)) == (40, last.job_id.replace("1", "2"))


def test_shares_take_turns_by_cost_and_equal_turns_go_by_arrival(mq):
    add(mq, "x1", 1, concurrency=1)
    add(mq, "c1 c2", 30, concurrency=1, quota=500)
    add(mq, "b1 b2 b3 b4 b5 b6 a1", 10, concurrency=1, quota=500)
    assert drain(mq) == "x1 b1 a1 b2 c1 b3 b4 b5 c2 b6"


@COUNTS
@pytest.mark.parametrize("backlog", [0, 30], ids=["closed loop", "backlog"])
def test_a_large_job_starts_among_tiny_ones(world, mq, count, backlog):
    numbers = {"quota": 100_000, "rate": 5, "count": count}
    add(mq, " ".join(f"a{n}" for n in range(backlog + 1)), 1, **numbers), one(mq, "q").complete()
    add(mq, "large", 100_000, **numbers)
    for number in range(100, 112):
        add(mq, f"a{number}", 1, **numbers), drain(mq)
        world.later(MINUTE // 4)
    assert "large" in drain(mq) or states(mq, "large") == ["completed"]


def test_a_canceled_large_job_holds_up_no_other(mq):
    add(mq, "a1 a2", 60), add(mq, "a3", 1)
    assert (drain(mq), mq.get_job("a3").limited_by) == ("a1", "turn")
    mq.cancel_job("a2")
    assert drain(mq) == "a3"


@pytest.mark.parametrize("bound", ["quota", "rate", "concurrency", "share_concurrency"])
def test_a_waiting_job_names_its_bound(mq, bound):
    add(mq, "a1 a2", 1, **{bound: 1})
    assert [mq.get_job(id_).limited_by for id_ in ("a1", "a2")] == ["", bound]


def test_the_list_shows_the_numbers_and_the_use(mq):
    add(mq, "a1 a2 a3", 30, share_concurrency=2), one(mq, "q")
    [info] = mq.list_limits()
    assert (info.quota, info.quota_used, info.share_concurrency) == (100, 60, 2)
    assert [(each.name, each.running, each.waiting) for each in info.shares] == [("a", 1, 2)]


def test_older_jobs_of_the_key_keep_their_rate(world, mq):
    add(mq, "1 2 3 4 5 6 7", rate=3), drain(mq)
    add(mq, "a1", 2, rate=3)
    for expected in "4 5 a1", "6 7":
        world.later(MINUTE)
        assert sorted(drain(mq).split()) == expected.split()


def test_an_urgent_job_displaces_only_its_own_capped_share(mq):
    add(mq, "a1 b1", concurrency=2, share_concurrency=1)
    add(mq, "a2 a3", priority=1, concurrency=2, share_concurrency=1)
    assert started(mq) == "a2 b1"


def test_a_late_share_displaces_queued_jobs_by_cost(mq):
    add(mq, "a1 a2 a3 a4 a5 a6", 20), add(mq, "b1 b2", 40)
    assert started(mq) == "a1 a2 a3 b1"


def test_a_queue_without_a_worker_stops_no_other(world, mq):
    add(mq, "a1 a2", 90, queue="other"), add(mq, "b1 b2 b3", 40)
    drain(mq), world.later(SECOND)
    assert drain(mq) == "b1 b2"


def test_a_key_whose_queues_all_lack_a_worker_stays_listed(world, mq):
    add(mq, "a1", 90), drain(mq)
    add(mq, "a2", 90), add(mq, "b1", 90, queue="other")
    world.later(MINUTE)
    assert used(mq) == 90


def test_a_quota_without_shares_reserves_nothing(mq):
    add(mq, "1", 90, queue="other"), add(mq, "2", 90)
    assert drain(mq) == "2"


def test_a_strict_worker_leaves_the_quota_to_the_queue_that_it_prefers(mq):
    add(mq, "a1", 90), add(mq, "a2", 90, queue="other")
    claim = Receive(queue="q", served_queues=["other", "q"], strict_order=True, worker=True)
    assert (mq.do(claim).messages, drain(mq, "other")) == ([], "a2")


@pytest.mark.parametrize("strict", [False, True])
def test_queues_that_wait_for_the_quota_come_to_rest(world, mq, strict):
    add(mq, "a1 a2 a3", 60), add(mq, "b1 b2", 60, queue="other")
    for queue in ["q", "other"] * 3:
        mq.do(Receive(queue=queue, served_queues=["other", "q"], strict_order=strict, worker=True))
        world.later(SECOND)
    world.later(40 * SECOND)
    assert [each.active for each in mq.list_stats()] == [0, 0]
    assert world.rows("SELECT * FROM mqlite_follow_ups") == []


@pytest.mark.parametrize("numbers", [{"rate": 2}, {"cost": 50}], ids=["rate", "quota"])
def test_a_claim_assigns_the_slots_that_it_finds_expired(world, mq, numbers):
    add(mq, "1 2 3 4", count="starts", **numbers), one(mq, "q")
    world.clock.advance(MINUTE)
    assert one(mq, "q").job_id == "2"
    world.maintain()
    assert started(mq) == "3"


@COUNTS
def test_every_run_pays_and_erasure_refunds_nothing(mq, count):
    add(mq, "a1", 40, count=count)
    one(mq, "q").abandon(), one(mq, "q").complete()
    mq.erase(properties={"id": "a1"})
    add(mq, "b1", 40, count=count)
    assert (drain(mq), used(mq)) == ("", 80)


def test_a_job_above_a_lowered_quota_runs_alone(world, mq):
    add(mq, "1", 1), add(mq, "2", 50), add(mq, "3", 1)
    mq.set_limit("k", quota=10)
    for expected in "123":
        assert drain(mq) == expected
        world.later(MINUTE)


@COUNTS
def test_an_overridden_period_forgets_no_cost(world, mq, count):
    add(mq, "1 2 3", 60, per="1d", count=count), drain(mq)
    mq.set_limit("k", quota=100, per="1s")
    world.later(SECOND)
    assert drain(mq) == "2"
    world.later(2 * HOUR)
    mq.reset_limit("k")
    assert (drain(mq), used(mq)) == ("", 120)


def test_overrides_apply_to_plain_jobs_and_outlast_a_timed_pause(world, mq):
    add(mq, "a1 a2 b1 c1", concurrency=9)
    mq.set_limit("k", share_concurrency=1), mq.set_limit("k", quota=2, paused="1s")
    assert started(mq) == ""
    world.later(HOUR)
    override = mq.list_limits()[0].override
    assert (override.quota, override.share_concurrency, started(mq)) == (2, 1, "a1 b1")
    mq.reset_limit("k")
    assert started(mq) == "a2 c1"


def test_a_schedule_stores_one_cost(mq):
    call = mqlite.job("q", limit=costing(60, share="a", share_concurrency=2))
    created = mq.create_schedule("s", cron="@daily", job=call)
    assert mq.create_schedule("s", cron="@daily", job=call) == created
    assert (created.limit_cost, created.job.limit.cost) == (60, 0)
    mq.run_schedule("s")
    assert (used(mq), mq.list_limits()[0].share_concurrency) == (60, 2)
    for limit in costing(7), mqlite.limit("k", rate=1, share="a"):
        updated = mq.update_schedule("s", cron="@daily", job=mqlite.job("q", limit=limit))
        assert updated.limit_cost == limit.cost


def test_debouncing_takes_the_newest_cost(world, mq):
    def call(cost):
        return mqlite.job("q", unique="u", debounce=1, limit=costing(cost))

    for costs in (10, 20), (30,):
        mq.enqueue_batch(map(call, costs))
        world.later(SECOND)
        assert used(mq) == costs[-1]


def test_an_update_a_redrive_and_a_rerun_keep_the_cost(mq):
    mq.enqueue("q", "{}", id="a", subject="t", limit=costing(30))
    with pytest.warns(UserWarning, match="keeps its cost of 30"):
        mq.update_job("a", kwargs={"text": "longer"})
    one(mq, "q").reject()
    mq.redrive("q", target="other")
    one(mq, "other").reject()
    assert (mq.get_job(mq.rerun_job("a").id).cost, used(mq)) == (30, 90)


def test_the_fifth_pause_gives_the_job_a_warning(world, mq):
    add(mq, "a1", 1)
    for _ in range(5):
        assert not mq.get_job("a1").warning
        ask(mq, PauseOwnLimit, message := one(mq, "q"), pause_ms=SECOND)
        message.release(), world.later(SECOND)
    assert "keeps pausing its limit 'k'" in mq.get_job("a1").warning


def test_maintenance_leaves_no_rows(world, mq):
    add(mq, "a1 a2 b1", 30, count="starts", share_concurrency=1), drain(mq)
    mq.create_schedule("s", cron="@daily", job=mqlite.job("q", limit=costing(2)))
    mq.delete_schedule("s")
    mq.set_limit("k", quota=5), mq.reset_limit("k")
    world.later(1000 * HOUR), world.later(HOUR)
    for table in "job_limits", "slot_costs", "schedules", "limit_overrides", "share_clocks":
        assert world.rows(f"SELECT * FROM mqlite_{table}") == [], table


def test_maintenance_deletes_the_entry_of_a_deleted_job(world):
    world.change(
        "INSERT INTO mqlite_share_jobs (seq, limit_key, queue_id, priority, share)"
        " VALUES (999, 'k', 1, 0, 'a')"
    )
    world.change(
        "INSERT INTO mqlite_share_turns (limit_key, queue_id, priority, share, turn)"
        " VALUES ('k', 1, 0, 'a', 1)"
    )
    world.later(HOUR)
    assert world.rows("SELECT * FROM mqlite_share_jobs") == []


def test_costs_are_rounded_up(mq):
    add(mq, "1", 0), add(mq, "2", 2.1)
    assert used(mq) == 4


def test_errors_show_what_to_write(mq):
    for quota, text in (0, "cost needs a quota"), (4, "cost 5 is above the quota of 4"):
        with pytest.raises(mqlite.InvalidArgument, match=text):
            costing(5, quota=quota)
        with pytest.raises(mqlite.InvalidArgument, match=text):
            mq.enqueue("q", limit=mqlite.Limit("k", rate=1, per_ms=1, quota=quota, cost=5))
    with pytest.raises(mqlite.InvalidArgument, match="a job has one limit"):
        mq.enqueue("q", limit=[costing(1), costing(2)])
    with pytest.raises(mqlite.InvalidArgument, match='write rate=60, per="1m"'):
        mqlite.limit("k", rate="60/m")
    for quota in "200,000/m", "200_000/min", "200 000 / 1m":
        with pytest.raises(mqlite.InvalidArgument, match='write quota=200000, per="1m"'):
            mqlite.limit("k", quota=quota)
    with pytest.raises(TypeError, match="write quota="):
        mqlite.limit("k", tokens=5)


def test_many_equal_turns_go_by_arrival(mq):
    names = " ".join(f"{share}1" for share in "zyxwvutsrqponm")
    add(mq, names, 10, concurrency=1, quota=500)
    assert drain(mq) == names


def report_workers(mq, queues):
    for queue in queues.split():
        mq.do(Heartbeat(worker=WorkerReport(id=queue, queues=[queue])))


@pytest.mark.parametrize("cap", [{}, {"share_concurrency": 1}], ids=["plain", "capped"])
def test_a_share_in_a_queue_without_a_worker_delays_the_others_once(world, mq, cap):
    report_workers(mq, "q")
    add(mq, "a1 a2", queue="other", concurrency=1, **cap), add(mq, "b0", concurrency=1, **cap)
    assert drain(mq) == ""
    world.later(SECOND)
    assert drain(mq) == "b0"
    for number in range(1, 5):
        add(mq, f"b{number}", concurrency=1, **cap)
        assert drain(mq) == f"b{number}"
    assert drain(mq, "other") == "a1 a2"


@pytest.mark.parametrize("is_worker", [True, False], ids=["worker", "receiver"])
def test_a_capped_share_whose_receiver_was_busy_gets_its_turn(world, mq, is_worker):
    report_workers(mq, "q")
    numbers = {"concurrency": 1, "share_concurrency": 1}
    add(mq, "a1", queue="other", **numbers), add(mq, "b1 b2 b3", **numbers)
    world.later(SECOND)
    running = one(mq, "q")
    world.maintain()
    assert mq.do(Receive(queue="other", worker=is_worker)).messages == []
    running.complete()
    assert (drain(mq), one(mq, "other").job_id) == ("", "a1")


@pytest.mark.parametrize(
    ("numbers", "served"),
    [
        pytest.param({"rate": 100, "count": "starts"}, "q", id="a rate"),
        pytest.param({"cost": 1, "count": "starts"}, "q", id="a quota"),
        pytest.param({}, "q other", id="a busy worker"),
        pytest.param({}, "", id="receivers without heartbeats"),
    ],
)
def test_a_capped_share_keeps_its_reservation_with(world, mq, numbers, served):
    report_workers(mq, served)
    numbers = {"concurrency": 1, "share_concurrency": 1} | numbers
    add(mq, "a1", queue="other", **numbers), add(mq, "b1", **numbers)
    world.later(SECOND)
    running = one(mq, "q")
    add(mq, "b2", **numbers), world.maintain()
    assert mq.receive("other", wait=0) == []
    running.complete()
    assert (drain(mq), one(mq, "other").job_id) == ("", "a1")
