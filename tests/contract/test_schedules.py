"""Schedules: messages at the times of a cron expression, with a history of their runs."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import datetime

import pytest

import mqlite
from contract.looks import DAY, HOUR, MINUTE, SECOND
from contract.ways import World
from mqlite.durations import format_rfc3339
from mqlite.engine.ids import message_id_for_idempotency_key
from mqlite.queue import MQ
from mqlite.requests.schedules import CreateSchedule
from mqlite.types.schedules import RunJob, ScheduleConfig

EVERY_MINUTE = "* * * * *"
HOURLY = "0 * * * *"


@pytest.fixture
def mq(world: World) -> MQ:
    """At the beginning of an hour, with a queue and a topic of two subscriptions."""
    world.clock.advance(HOUR - world.clock.now() % HOUR)
    world.mq.create_queue("reports")
    world.mq.subscribe("events", "a")
    world.mq.subscribe("events", "b")
    return world.mq


def statuses(mq: MQ, name: str = "job") -> list[str]:
    """Of all runs, the oldest first."""
    return [run.status for run in reversed(mq.schedule_runs(name))]


def finish(mq: MQ, queue: str = "reports") -> list[str]:
    """Receive and complete what is there."""
    bodies = []
    for message in mq.receive(queue, max_messages=100):
        bodies.append(message.text)
        message.complete()
    return bodies


# Creating


def test_the_next_runs_of_an_expression_are_known_without_a_schedule(world: World, mq: MQ) -> None:
    world.clock.advance(MINUTE)
    now = world.clock.now()
    hours = [int(at.timestamp() * 1000) - now for at in mq.next_runs(HOURLY, limit=2)]
    assert hours == [HOUR - MINUTE, 2 * HOUR - MINUTE]
    [tokyo] = mq.next_runs("30 9 * * *", timezone="Asia/Tokyo", limit=1)
    assert (tokyo.hour, tokyo.minute) == (0, 30)
    with pytest.raises(mqlite.InvalidArgument, match="cron"):
        mq.next_runs("61 * * * *")
    with pytest.raises(mqlite.InvalidArgument, match="timezone"):
        mq.next_runs(HOURLY, timezone="Mars/Olympus")


def test_a_schedule_has_the_documented_defaults(world: World, mq: MQ) -> None:
    made = mq.create_schedule("job", queue="reports", cron=HOURLY)
    now = world.clock.now()
    assert made == mqlite.Schedule(
        id=made.id,
        name="job",
        queue="reports",
        cron=HOURLY,
        timezone="UTC",
        misfire_policy="fire_once",
        overlap_policy="skip",
        clock_change="once",
        version=1,
        next_run_at_ms=now + HOUR,
        created_at_ms=now,
        updated_at_ms=now,
    )
    assert mq.list_schedules() == [made]


def test_a_schedule_keeps_all_that_is_set(mq: MQ) -> None:
    made = mq.create_schedule(
        "job",
        queue="events",
        cron=HOURLY,
        timezone="Europe/Berlin",
        body="x",
        subject="s",
        properties={"k": "v"},
        priority=5,
        misfire_policy="within",
        misfire_grace="10m",
        overlap_policy="queue",
    )
    assert made.message == mqlite.OutMessage(
        body=b"x", subject="s", properties={"k": "v"}, priority=5
    )
    assert (made.timezone, made.misfire_policy, made.misfire_grace_ms, made.overlap_policy) == (
        "Europe/Berlin",
        "within",
        10 * MINUTE,
        "queue",
    )


@pytest.mark.parametrize(
    ("wrong", "told"),
    [
        ({"cron": "* * * *"}, "five fields"),
        ({"timezone": "Mars/Olympus"}, "timezone"),
        ({"misfire_policy": "never"}, "misfire_policy"),
        ({"overlap_policy": "never"}, "overlap_policy"),
        ({"misfire_grace": "1m"}, "misfire_grace"),
        ({"misfire_policy": "within"}, "misfire_grace"),
        ({"message_id": "m"}, "message_id"),
        ({"priority": 1001}, "priority"),
        ({"colour": "red"}, "colour"),
    ],
)
def test_an_invalid_argument_is_named_and_creates_no_schedule(
    mq: MQ, wrong: dict, told: str
) -> None:
    with pytest.raises(mqlite.InvalidArgument, match=told):
        mq.create_schedule("job", queue="reports", **{"cron": HOURLY} | wrong)
    assert mq.list_schedules() == []


def test_a_schedule_needs_a_queue_that_takes_its_message(mq: MQ) -> None:
    with pytest.raises(mqlite.NotFound):
        mq.create_schedule("job", queue="nowhere", cron=HOURLY)
    mq.create_queue("grouped", ordering_mode="group_fifo")
    with pytest.raises(mqlite.GroupRequired):
        mq.create_schedule("job", queue="grouped", cron=HOURLY)


def test_a_name_is_unique_within_its_queue(mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY)
    with pytest.raises(mqlite.NameConflict):
        mq.create_schedule("job", queue="reports", cron=EVERY_MINUTE)
    mq.create_schedule("job", queue="events", cron=HOURLY)
    assert [each.queue for each in mq.list_schedules()] == ["events", "reports"]


def test_a_name_that_several_queues_have_needs_the_queue(mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY)
    mq.create_schedule("job", queue="events", cron=HOURLY)
    with pytest.raises(mqlite.InvalidArgument, match="queue must be given"):
        mq.delete_schedule("job")
    mq.delete_schedule("job", queue="events")
    mq.delete_schedule("job")
    with pytest.raises(mqlite.NotFound):
        mq.delete_schedule("job")


# Changing


def test_an_update_replaces_everything_and_is_due_after_now(world: World, mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY, body="old", timezone="Asia/Tokyo")
    world.clock.advance(90 * SECOND)
    changed = mq.update_schedule("job", cron=EVERY_MINUTE)
    assert (changed.version, changed.message.body, changed.timezone) == (2, b"", "UTC")
    assert changed.next_run_at_ms == world.clock.now() + 30 * SECOND


def test_an_update_of_another_version_changes_nothing(mq: MQ) -> None:
    made = mq.create_schedule("job", queue="reports", cron=HOURLY)
    changed = mq.update_schedule("job", cron=EVERY_MINUTE, version=made.version)
    for version in (made.version, changed.version + 1):
        with pytest.raises(mqlite.VersionConflict):
            mq.update_schedule("job", cron=HOURLY, version=version)
    assert mq.list_schedules() == [changed]


def test_a_paused_schedule_runs_when_it_is_resumed_as_after_any_downtime(
    world: World, mq: MQ
) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY)
    mq.pause_schedule("job")
    world.later(3 * HOUR)
    assert mq.schedule_runs("job") == []
    assert mq.list_schedules()[0].paused
    mq.resume_schedule("job")
    world.maintain()
    assert statuses(mq) == ["running"]
    assert mq.list_schedules()[0].version == 3


@pytest.mark.parametrize("delete", ["schedule", "queue"])
def test_a_deleted_schedule_runs_no_more(world: World, mq: MQ, delete: str) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY)
    if delete == "schedule":
        mq.delete_schedule("job")
    else:
        mq.delete_queue("reports")
        mq.create_queue("reports")
    world.later(HOUR)
    assert mq.list_schedules() == []
    assert finish(mq) == []


def test_history_goes_with_its_schedule(world: World, mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY)
    world.later(HOUR)
    mq.delete_schedule("job")
    assert finish(mq) == [""]
    mq.create_schedule("job", queue="reports", cron=HOURLY)
    assert mq.schedule_runs("job") == []
    world.maintain()
    assert world.rows("SELECT count(*) FROM mqlite_runs") == [(0,)]


# Running


def test_a_schedule_runs_at_each_of_its_times(world: World, mq: MQ) -> None:
    start = world.clock.now()
    mq.create_schedule("job", queue="reports", cron="*/20 * * * *", body="report", subject="s")
    for _ in range(3):
        world.later(20 * MINUTE - 1)
        assert mq.peek("reports") == []
        world.later(1)
        [message] = mq.receive("reports")
        assert (message.text, message.subject) == ("report", "s")
        assert message.message_id == mq.schedule_runs("job")[0].message_id
        message.complete()
    due = [run.scheduled_for_ms - start for run in mq.schedule_runs("job")]
    assert due == [HOUR, 40 * MINUTE, 20 * MINUTE]


def test_the_next_run_follows_the_time_zone_of_the_schedule(world: World, mq: MQ) -> None:
    made = mq.create_schedule("job", queue="reports", cron="30 3 * * *", timezone="Asia/Kolkata")
    next_run = made.next_run_at
    assert isinstance(next_run, datetime)
    assert (next_run.hour, next_run.minute) == (22, 0)


def test_a_topic_delivers_to_all_its_subscriptions(world: World, mq: MQ) -> None:
    mq.create_schedule("job", queue="events", cron=HOURLY, body="x")
    world.later(HOUR)
    [first], [second] = mq.receive("a"), mq.receive("b")
    assert first.message_id == second.message_id == mq.schedule_runs("job")[0].message_id
    first.complete()
    assert statuses(mq) == ["running"]
    second.reject()
    assert statuses(mq) == ["completed"]


@pytest.mark.parametrize("way", ["sync"])
def test_a_producer_cannot_suppress_a_run_by_taking_its_id(world: World, mq: MQ) -> None:
    mq.create_queue("deduplicated", dedup_window="1d")
    config = ScheduleConfig(name="jobs", cron=HOURLY, job=RunJob())
    made = [
        mq.do(CreateSchedule(queue="reports", schedule=config)),
        mq.create_schedule("messages", queue="deduplicated", cron=HOURLY),
        mq.create_schedule("publications", queue="events", cron=HOURLY),
    ]
    keys = [f"{each.id}:{format_rfc3339(each.next_run_at_ms)}" for each in made]
    mq.enqueue("reports", id=message_id_for_idempotency_key(made[0].id, keys[0]))
    mq.send("deduplicated", message_id=message_id_for_idempotency_key(made[1].id, keys[1]))
    mq.publish("events", "other", idempotency_key=keys[2])
    world.later(HOUR)
    assert [mq.stats(name).total for name in ("reports", "deduplicated", "a")] == [2, 2, 2]


def test_a_run_that_cannot_take_place_has_failed_and_the_next_one_comes(
    world: World, mq: MQ
) -> None:
    mq.create_schedule("job", queue="events", cron=HOURLY)
    mq.unsubscribe("events", "a")
    mq.unsubscribe("events", "b")
    world.later(HOUR)
    [failed] = mq.schedule_runs("job")
    assert (failed.status, failed.message_id) == ("failed", "")
    assert "no subscription" in failed.error
    mq.subscribe("events", "a")
    world.later(HOUR)
    assert statuses(mq) == ["failed", "running"]


@pytest.mark.parametrize("way", ["sync"])
def test_a_time_zone_that_is_gone_holds_up_no_other_schedule(world: World, mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY, timezone="Europe/Berlin")
    mq.create_schedule("other", queue="events", cron=HOURLY)
    world.close()
    world.change("UPDATE mqlite_schedules SET timezone = 'Europe/Atlantis' WHERE name = 'job'")
    mq = world.open()
    world.later(HOUR)
    assert statuses(mq, "other") == ["running"]
    [failed] = mq.schedule_runs("job")
    assert (failed.status, "Atlantis" in failed.error) == ("failed", True)


def test_finished_runs_are_kept_for_thirty_days(world: World, mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron="0 0 1 7 *")
    mq.run_schedule("job")
    finish(mq)
    world.later(30 * DAY)
    assert statuses(mq) == ["completed"]
    world.later(30 * DAY)
    assert statuses(mq) == []


def test_runs_are_listed_page_by_page(world: World, mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY, overlap_policy="allow")
    for _ in range(5):
        world.later(HOUR)
    whole = mq.schedule_runs("job")
    page = mq.schedule_runs("job", limit=2)
    rest = mq.schedule_runs("job", before_ms=page[-1].scheduled_for_ms)
    assert (len(whole), page, rest) == (5, whole[:2], whole[2:])


# Missed times


@pytest.mark.parametrize(
    ("policy", "late", "ran_for"),
    [
        ({"misfire_policy": "fire_once"}, 3 * HOUR + 20 * MINUTE, [HOUR]),
        ({"misfire_policy": "skip"}, 3 * HOUR + 20 * MINUTE, []),
        ({"misfire_policy": "skip"}, 3 * HOUR + 20 * SECOND, [3 * HOUR]),
        ({"misfire_policy": "within", "misfire_grace": "30m"}, 3 * HOUR + 20 * MINUTE, [3 * HOUR]),
        ({"misfire_policy": "within", "misfire_grace": "10m"}, 3 * HOUR + 20 * MINUTE, []),
    ],
)
def test_after_downtime_the_policy_decides(
    world: World, mq: MQ, policy: dict, late: int, ran_for: list[int]
) -> None:
    start = world.clock.now()
    mq.create_schedule("job", queue="reports", cron=HOURLY, **policy)
    world.close()
    world.clock.advance(late)
    mq = world.open()
    world.maintain()
    runs = mq.schedule_runs("job")
    assert [r.scheduled_for_ms - start for r in runs if r.status == "running"] == ran_for
    assert len(mq.peek("reports")) == len(ran_for)
    assert mq.list_schedules()[0].next_run_at_ms == start + 4 * HOUR


@pytest.mark.parametrize("policy", ["fire_once", "skip"])
def test_a_clock_that_is_set_back_repeats_no_run(world: World, mq: MQ, policy: str) -> None:
    settings: dict = {"cron": HOURLY, "misfire_policy": policy}
    mq.create_schedule("job", queue="reports", **settings)
    world.later(HOUR)
    assert len(finish(mq)) == 1
    world.clock.advance(-30 * MINUTE)
    mq.update_schedule("job", **settings)
    world.later(50 * MINUTE)
    assert finish(mq) == []
    assert statuses(mq) == ["completed"]
    world.later(40 * MINUTE)
    assert len(finish(mq)) == 1


# Overlap


def test_a_run_is_left_out_while_the_one_before_is_not_finished(world: World, mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY)
    world.later(HOUR)
    world.later(HOUR)
    assert statuses(mq) == ["running", "skipped"]
    assert "not finished" in mq.schedule_runs("job")[0].error
    finish(mq)
    world.later(HOUR)
    assert statuses(mq) == ["completed", "skipped", "running"]


def test_runs_that_may_overlap_all_take_place(world: World, mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY, overlap_policy="allow")
    world.later(HOUR)
    world.later(HOUR)
    assert len(finish(mq)) == 2


def test_queued_runs_take_place_one_after_the_other(world: World, mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY, overlap_policy="queue")
    for _ in range(3):
        world.later(HOUR)
    assert statuses(mq) == ["running", "queued", "queued"]
    for left in (["running", "queued"], ["running"], []):
        assert len(finish(mq)) == 1
        world.maintain()
        assert [status for status in statuses(mq) if status != "completed"] == left


def test_no_more_than_a_hundred_runs_are_queued(world: World, mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY, overlap_policy="queue")
    for _ in range(103):
        world.clock.advance(1)
        mq.run_schedule("job")
    runs = mq.schedule_runs("job", limit=1000)
    assert [run.status for run in runs] == ["skipped"] * 2 + ["queued"] * 100 + ["running"]


# Running now


def test_run_now_leaves_the_times_as_they_are(world: World, mq: MQ) -> None:
    made = mq.create_schedule("job", queue="reports", cron=HOURLY, body="x")
    mq.pause_schedule("job")
    run = mq.run_schedule("job")
    assert (run.status, run.schedule_id) == ("running", made.id)
    assert finish(mq) == ["x"]
    mq.resume_schedule("job")
    [schedule] = mq.list_schedules()
    assert schedule.next_run_at_ms == made.next_run_at_ms
    world.later(HOUR)
    assert finish(mq) == ["x"]


def test_a_forced_run_may_overlap_the_previous_one(mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY)
    assert mq.run_schedule("job").status == "running"
    assert mq.run_schedule("job").status == "skipped"
    assert mq.run_schedule("job", force=True).status == "running"
    assert len(finish(mq)) == 2


def test_a_manual_run_at_a_scheduled_time_does_not_replace_that_run(world: World, mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY)
    world.clock.advance(HOUR)
    mq.run_schedule("job")
    finish(mq)
    world.maintain()
    assert len(finish(mq)) == 1


def test_run_now_without_subscription_fails_and_is_recorded(mq: MQ) -> None:
    mq.create_schedule("job", queue="events", cron=HOURLY)
    mq.unsubscribe("events", "a")
    mq.unsubscribe("events", "b")
    with pytest.raises(mqlite.MqliteError, match="no subscription"):
        mq.run_schedule("job")
    assert statuses(mq) == ["failed"]


def test_a_clock_that_was_wrong_for_a_while_silences_no_schedule(world: World, mq: MQ) -> None:
    mq.create_schedule("job", queue="reports", cron=HOURLY, overlap_policy="allow")
    right = world.clock.now()
    world.later(365 * DAY)
    world.clock.set(right)
    world.maintain()
    for messages in (1, 2, 3):  # the first of these times has had its run
        world.later(HOUR)
        assert mq.stats("reports").active == messages


def test_a_schedule_created_while_the_clock_was_ahead_still_runs(world: World, mq: MQ) -> None:
    world.clock.advance(1000 * HOUR)
    mq.create_schedule("job", queue="reports", cron=HOURLY)
    world.later(-1000 * HOUR)
    world.later(HOUR)
    assert statuses(mq) == ["running"]


def test_a_schedule_may_run_at_an_interval(world: World, mq: MQ) -> None:
    made = mq.create_schedule("job", queue="reports", cron="@every 90m", clock_change="once")
    assert (made.next_run_at_ms % (90 * MINUTE), made.clock_change) == (0, "once")
    world.clock.set(made.next_run_at_ms)
    world.maintain()
    assert len(finish(mq)) == 1
    assert mq.list_schedules()[0].next_run_at_ms == made.next_run_at_ms + 90 * MINUTE


def test_the_runs_of_a_schedule_may_be_jobs(world: World, mq: MQ) -> None:
    config = ScheduleConfig(name="job", cron=HOURLY, job=RunJob(ttl_ms=MINUTE))
    assert mq.do(CreateSchedule(queue="reports", schedule=config)).job == config.job
    world.clock.advance(HOUR)
    world.maintain()
    [run] = mq.schedule_runs("job")
    assert mq.get_job(run.message_id).state == "queued"
    world.clock.advance(MINUTE)
    world.maintain()
    assert mq.get_job(run.message_id).state == "failed"
    with pytest.raises(mqlite.InvalidArgument, match="is a topic"):
        mq.do(CreateSchedule(queue="events", schedule=config))


@pytest.mark.parametrize(
    ("cron", "is_misleading"),
    [
        *((cron, True) for cron in ("*/90 * * * *", "0 */36 * * *", "0 0 1,2/45 * *")),
        *((cron, False) for cron in ("*/60 * * * *", "0 */24 * * *", "*/7 * * * *", "@every 90m")),
    ],
)
def test_a_step_larger_than_its_field_is_refused(mq: MQ, cron: str, is_misleading: bool) -> None:
    mq.create_schedule("old", queue="reports", cron=HOURLY)
    for call, name in (mq.create_schedule, "new"), (mq.update_schedule, "old"):
        with (
            pytest.raises(mqlite.InvalidArgument, match="larger")
            if is_misleading
            else nullcontext()
        ):
            call(name, queue="reports", cron=cron)
    assert [each.cron for each in mq.list_schedules()] == (
        [HOURLY] if is_misleading else [cron] * 2
    )
