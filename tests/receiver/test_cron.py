"""Functions that run at the times of a cron expression."""

from __future__ import annotations

import logging
import threading
from typing import Any

import pytest

import mqlite
from contract.looks import HOUR
from contract.ways import Blocking, World
from mqlite import InvalidArgument, Workers
from mqlite.testing import later, open_memory, work
from support.patience import PATIENCE_S, eventually, start


def declared(cron: str = "0 * * * *", **settings: Any) -> tuple[Workers, list[str]]:
    """Workers with a function `nightly`, and what it was called with."""
    workers, seen = Workers(), []

    @workers.cron(cron, **settings)
    def nightly(message: mqlite.Delivery) -> None:
        seen.append(message.text)

    return workers, seen


def run(world: World, workers: Workers) -> Any:
    """The workers at work, with their schedules in place."""
    if isinstance(world.mq, Blocking):
        running = world.mq.loop.start(workers.run_async(world.mq.inner))  # type: ignore[arg-type]
    else:
        running = start(workers.run, world.mq)
    eventually(lambda: [each.name for each in world.mq.list_schedules()] == ["nightly"])
    return running


def test_a_function_runs_at_its_times(world: World) -> None:
    workers, seen = declared(body="x")
    running = run(world, workers)
    for times in (1, 2):
        world.until_waiting("cron.nightly", 1)
        world.later(HOUR)
        eventually(lambda times=times: workers.counts["cron.nightly"].completed == times)
    workers.stop()
    assert running.result(PATIENCE_S) is True
    assert seen == ["x", "x"]


@pytest.mark.parametrize("way", ["sync"])
def test_each_time_is_handled_once_however_many_run_the_workers(world: World) -> None:
    several = [declared() for _ in range(4)]
    running = [run(world, workers) for workers, _ in several]
    world.later(HOUR)
    eventually(lambda: sum(len(seen) for _, seen in several) == 1)
    world.until_waiting("cron.nightly", 4)
    for workers, _ in several:
        workers.stop()
    assert [each.result(PATIENCE_S) for each in running] == [True] * 4
    assert sum(len(seen) for _, seen in several) == 1
    assert len(world.mq.schedule_runs("nightly")) == 1


def test_a_schedule_follows_its_code_and_misses_nothing_for_a_restart() -> None:
    mq = open_memory()
    work(mq, declared()[0])
    [made] = mq.list_schedules()
    later(mq, "2h")
    workers, seen = declared()
    work(mq, workers)
    assert seen == [""]
    [same] = mq.list_schedules()
    assert (same.version, same.created_at_ms) == (made.version, made.created_at_ms)
    work(mq, declared("0 3 * * *", timezone="Europe/Berlin")[0])
    [changed] = mq.list_schedules()
    assert (changed.cron, changed.timezone, changed.version) == ("0 3 * * *", "Europe/Berlin", 2)


def test_settings_of_its_queue_are_left_alone() -> None:
    mq = open_memory()
    mq.create_queue("cron.nightly", max_delivery_count=1)
    work(mq, declared()[0])
    [queue] = mq.list_queues()
    assert queue.config.max_delivery_count == 1


def test_removed_code_is_named_in_the_log_and_its_schedule_goes_on(
    caplog: pytest.LogCaptureFixture,
) -> None:
    mq = open_memory()
    mq.create_queue("q")
    mq.create_schedule("another", queue="q", cron="* * * * *")
    work(mq, declared()[0])
    others = Workers()
    others.worker("q")(print)
    with caplog.at_level(logging.WARNING, "mqlite.receiver"):
        work(mq, others)
    [record] = caplog.records
    assert "nightly" in record.getMessage()
    assert [each.name for each in mq.list_schedules()] == ["nightly", "another"]


@pytest.mark.parametrize("way", ["sync", "async"])
def test_a_function_need_not_take_the_message(world: World) -> None:
    workers, seen = Workers(), []
    if isinstance(world.mq, Blocking):

        @workers.cron("0 * * * *")
        async def nightly() -> None:
            seen.append("ran")
    else:

        @workers.cron("0 * * * *")
        def nightly() -> None:
            seen.append("ran")

    assert [vars(each)["__name__"] for each in workers] == ["nightly"]  # as the log calls it
    running = run(world, workers)
    world.until_waiting("cron.nightly", 1)
    world.later(HOUR)
    eventually(lambda: workers.counts["cron.nightly"].completed == 1)
    workers.stop()
    assert running.result(PATIENCE_S) is True
    assert seen == ["ran"]


def test_invalid_cron_declarations_are_refused_immediately() -> None:
    for mistake in ({"cron": "* * * *"}, {"timezone": "Mars"}, {"colour": "red"}):
        with pytest.raises(InvalidArgument):
            declared(**mistake)
    workers, _ = declared()

    def nightly(message: object) -> None:
        pass

    with pytest.raises(InvalidArgument, match="nightly"):
        workers.cron("* * * * *")(nightly)


@pytest.mark.parametrize("way", ["http"])
def test_workers_without_schedules_need_no_more_than_to_listen(world: World) -> None:
    world.mq.create_queue("q")
    key = world.mq.create_key(mqlite.generate_key_id(), name="w", permissions=["listen"])
    workers = Workers()
    done = threading.Event()
    workers.worker("q")(lambda message: done.set())
    world.mq.send("q", "x")
    with mqlite.connect(world.mq.base_url, token=key.token) as mq:  # type: ignore[attr-defined]
        running = start(workers.run, mq)
        assert done.wait(PATIENCE_S)
        workers.stop()
        assert running.result(PATIENCE_S) is True


def program(module, cron, **settings):
    """Workers whose function `cleanup` is in this module."""

    def cleanup(): ...

    cleanup.__module__ = module
    workers = Workers()
    workers.cron(cron, **settings)(cleanup)
    return workers


def test_a_function_of_another_module_does_not_overwrite_a_schedule():
    with open_memory() as mq:
        work(mq, program("billing", "@monthly"))
        with pytest.raises(InvalidArgument, match=r"module 'billing'.*name="):
            work(mq, program("mail", "@hourly"))
        work(mq, program("mail", "@hourly", name="mail_cleanup"))
        found = {each.name: each.cron for each in mq.list_schedules()}
        assert found == {"cleanup": "@monthly", "mail_cleanup": "@hourly"}


def test_a_moved_function_keeps_its_schedule_with_a_warning(caplog):
    with open_memory() as mq:
        work(mq, program("old", "@yearly"))
        work(mq, program("new", "@yearly"))
        assert "moved from module 'old' to 'new'" in caplog.text
        work(mq, program("newer", "@daily", name="cleanup"))
        assert [(each.name, each.cron) for each in mq.list_schedules()] == [("cleanup", "@daily")]


def test_a_schedule_of_an_earlier_version_keeps_its_name_and_gets_an_owner(caplog):
    with open_memory() as mq:
        mq.create_queue("cron.cleanup")
        made = mq.create_schedule("cleanup", queue="cron.cleanup", cron="@yearly")
        work(mq, program("billing", "@yearly"))
        [kept] = mq.list_schedules()
        assert (kept.id, kept.next_run_at_ms, caplog.text) == (made.id, made.next_run_at_ms, "")
        with pytest.raises(InvalidArgument, match="billing"):
            work(mq, program("mail", "@hourly"))


def test_only_a_parameter_for_the_message_gets_it():
    workers, seen = Workers(), []

    @workers.cron("@hourly")
    def with_option(dry_run: bool = False):
        seen.append(dry_run)

    @workers.cron("@hourly", properties={"a": "b"})
    def with_message(message=None):
        seen.append(message.properties)

    def with_argument(days: int): ...

    with pytest.raises(InvalidArgument, match="'days' would get the message"):
        workers.cron("@hourly")(with_argument)
    with open_memory() as mq:
        work(mq, workers)
        later(mq, "1h")
        work(mq, workers)
    assert seen == [False, {"a": "b"}]


def test_a_step_larger_than_its_field_is_refused() -> None:
    with pytest.raises(mqlite.InvalidArgument, match="larger than the minute field"):
        declared("*/90 * * * *")
