"""Shares that take turns, rates that count starts, and the rate that an override must not forget."""

import pytest

import mqlite
from contract.looks import HOUR, one, states
from mqlite import job
from mqlite.requests.receiving import Receive

STARTS = {"rate": 2, "per": "1s", "count": "starts"}


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q")


def add(mq, ids, numbers=None, queue="q", **options):
    """The first letter of each id is its share, and "-" means none."""
    numbers = numbers or {"concurrency": 1}
    mq.enqueue_batch(
        job(queue, id=id_, limit=mqlite.limit("k", **numbers, share=id_[0].strip("-")), **options)
        for id_ in ids.split()
    )


def drain(mq, queue="q"):
    ids = []
    while messages := mq.receive(queue):
        ids.append(messages[0].job_id)
        messages[0].complete()
    return " ".join(ids)


def start_all(mq):
    return mq.receive("q", max_messages=50)


def test_shares_take_turns_within_a_priority(mq):
    add(mq, "a1 a2 a3 a4 a5")
    add(mq, "b1 b2 -1 -2 c1")
    add(mq, "d1 d2", priority=-1)
    [limit] = mq.list_limits()
    assert [(each.name, each.waiting) for each in limit.shares][:3] == [("a", 5), ("", 2), ("b", 2)]
    assert drain(mq) == "a1 a2 b1 -1 c1 a3 b2 -2 a4 a5 d1 d2"


def test_a_backlog_from_before_the_first_share_forms_a_share(mq):
    add(mq, "-1 -2 -3 -4 -5")
    add(mq, "a1 a2")
    assert drain(mq) == "-1 a1 -2 a2 -3 -4 -5"


def test_jobs_that_get_their_slots_together_start_in_turns(world, mq):
    add(mq, "a1 a2 a3 a4 a5 a6 a7 a8", {"rate": 4, "per": "1s"})
    add(mq, "b1 b2", {"rate": 4, "per": "1s"})
    add(mq, "b3 b4", {"rate": 4, "per": "1s"})
    assert drain(mq) == "a1 b1 a2 b2"
    world.later(1000)
    assert drain(mq) == "a3 b3 a4 b4"


@pytest.mark.parametrize(
    "numbers",
    [
        {"rate": 20, "per": "1h"},
        {"rate": 20, "per": "1h", "count": "starts"},
        {"concurrency": 20},
        {"rate": 1000, "per": "1d"},
    ],
    ids=["rate", "starts", "concurrency", "free slots"],
)
def test_a_late_share_waits_for_one_job_of_each_other(world, mq, numbers):
    def start(count):
        return " ".join(one(mq, "q").job_id for _ in range(count))

    add(mq, " ".join(f"a{number}" for number in range(1, 31)), numbers)
    assert start(3) == "a1 a2 a3"
    world.later(1000)
    add(mq, "b1 b2 b3", numbers)
    assert start(2) == "a4 b1"
    add(mq, "c1", numbers)
    assert start(8) == "a5 b2 c1 a6 b3 a7 a8 a9"
    assert len(start_all(mq)) == min(numbers.get("rate", 20), 34) - 13


def test_a_late_share_displaces_no_higher_priority_and_keeps_its_own_numbers(mq):
    hourly = {"rate": 4, "per": "1h"}
    add(mq, "a1 a2 a3 a4 a5", hourly)
    add(mq, "b1", hourly, priority=-1)
    add(mq, "c1", {"rate": 2, "per": "1h"})
    assert drain(mq) == "a1 a2 a3 a4"


def test_a_late_share_in_another_queue_gets_slots_too(mq):
    mq.create_queue("other")
    add(mq, "a1 a2 a3 a4 a5", {"rate": 4, "per": "1h"})
    add(mq, "b1 b2 b3", {"rate": 4, "per": "1h"}, queue="other")
    assert (drain(mq), drain(mq, "other")) == ("a1 a2", "b1 b2")


def test_turns_survive_cancels_retries_pauses_and_new_priorities(mq):
    add(mq, "a1 a2 a3 a4 a5")
    add(mq, "b1 b2 b3", subject="b")
    mq.cancel_job("b1")
    mq.pause_task("b"), mq.resume_task("b")
    one(mq, "q").reject("down")
    mq.retry_job("a1")
    mq.update_job("a5", priority=1)
    assert drain(mq) == "a5 a1 b2 a2 b3 a3 a4"


@pytest.mark.parametrize("change", [{"paused": "1s"}, {"rate": 100}])
def test_an_override_takes_no_turn_from_a_job_that_has_its_slot(world, mq, change):
    add(mq, "a1 a2 a3 b1 c1")
    one(mq, "q").complete()
    mq.set_limit("k", **change)
    world.later(1000)
    assert drain(mq) == "b1 c1 a2 a3"


def test_a_queue_that_takes_slots_over_serves_its_shares_in_turns(world, mq):
    mq.create_queue("idle")
    add(mq, "c1 c2", queue="idle")
    add(mq, "a1 a2 a3 b1 b2")
    assert drain(mq) == ""
    world.later(1000)
    assert (drain(mq), drain(mq, "idle")) == ("a1 b1 a2 b2 a3", "c1 c2")


def test_shares_take_turns_across_queues(mq):
    mq.create_queue("other")
    add(mq, "a1 a2 a3 a4 a5")
    add(mq, "b1 b2 c1 c2", queue="other")
    order = [drain(mq, queue) for queue in ("q", "other") * 3]
    assert order == ["a1 a2", "b1 c1", "a3", "b2 c2", "a4 a5", ""]


def test_a_rate_that_time_frees_goes_to_the_queue_whose_turn_it_is(world, mq):
    mq.create_queue("other")
    add(mq, "a1 a2 a3 a4 a5", STARTS)
    add(mq, "b1 c1 d1", STARTS, queue="other")
    order = []
    for _ in range(3):
        order += drain(mq).split() + drain(mq, "other").split()
        world.later(1000)
    assert order == ["a1", "b1", "a2", "c1", "a3", "d1"]


def test_a_schedule_and_a_redrive_keep_the_options(mq):
    call = job("q", limit=mqlite.limit("k", **STARTS, share="a"))
    created = mq.create_schedule("s", cron="@daily", job=call)
    assert mq.create_schedule("s", cron="@daily", job=call) == created
    assert (created.limit_share, created.limit_count) == ("a", "starts")
    mq.run_schedule("s")
    one(mq, "q").reject("down")
    mq.create_queue("other")
    mq.redrive("q", target="other")
    assert [each.name for each in mq.list_limits()[0].shares] == ["a"]
    plain = job("q", limit=mqlite.limit("k", rate=1))
    assert mq.update_schedule("s", cron="@daily", job=plain).limit_share == ""


def test_a_rate_of_starts_counts_from_each_claim(world, mq):
    add(mq, "-1 -2 -3 -4 -5 -6 -7", STARTS | {"concurrency": 5})
    world.later(5000)
    started = []
    for pause in 999, 1, 1000, 1000, 0:
        started.append(start_all(mq))
        world.later(pause)
    assert [*map(len, started)] == [2, 0, 2, 1, 0]
    started[0][0].complete()
    assert len(start_all(mq)) == 1


def test_a_released_job_needs_another_start(world, mq):
    add(mq, "a1", STARTS)
    one(mq, "q").release(), one(mq, "q").release()
    assert (start_all(mq), states(mq, "a1")) == ([], ["limited"])
    world.later(1000)
    assert drain(mq) == "a1"


def test_a_job_that_counts_its_start_is_not_prefetched(mq):
    add(mq, "a1 a2", STARTS)
    for idle in 0, 1:
        mq.do(Receive(queue="q", max_messages=9, max_last_deliveries=idle))
        assert states(mq, "a1", "a2").count("running") == idle


@pytest.mark.parametrize("count", ["attempts", "starts"])
@pytest.mark.parametrize("per", ["1s", "1h", "1d"])
def test_no_override_forgets_the_used_rate(world, mq, count, per):
    numbers = {"rate": 2, "per": "1h", "count": count}
    add(mq, "-1", numbers), drain(mq)
    mq.set_limit("k", rate=2, per=per)
    add(mq, "-2", numbers), drain(mq)
    world.later(5000)
    mq.reset_limit("k")
    add(mq, "-3 -4 -5", numbers)
    assert drain(mq) == ""
    world.later(HOUR - 5000)
    assert drain(mq) == "-3 -4"
    world.later(24 * HOUR)
    assert world.rows("SELECT * FROM mqlite_used_rates") == []


def test_bad_options_are_refused(mq):
    for options in {"count": "ends"}, {"count": "starts"}, {"share": "a\n"}, {"share": "a" * 256}:
        for build in mqlite.limit, mqlite.Limit:
            with pytest.raises(mqlite.InvalidArgument, match=next(iter(options))):
                mq.enqueue("q", limit=build("k", concurrency=1, **options))


def test_erasing_a_tenants_jobs_removes_its_share(world, mq):
    add(mq, "a1 a2 a3 a4", subject="a")
    one(mq, "q").complete(), one(mq, "q")
    assert mq.delete_matching(task="a", jobs_only=True) == 4
    for table in "job_limits", "share_jobs", "share_turns":
        assert world.rows(f"SELECT * FROM mqlite_{table}") == []


def test_entries_that_an_earlier_version_has_left_out_of_date_strand_no_job(world, mq):
    add(mq, "a1 a2 a3 a4 a5 a6 b1")
    world.change("DELETE FROM mqlite_share_jobs WHERE share = 'b'")
    world.change("DELETE FROM mqlite_share_turns WHERE share = 'b'")
    world.change("INSERT INTO mqlite_job_limits VALUES (999, 'k', 'deleted', 0, 0, 0, 0, 0)")
    world.later(HOUR)
    assert "b1" in drain(mq)
    assert world.rows("SELECT * FROM mqlite_job_limits WHERE seq = 999") == []
