"""The processes of a database share its cleanups."""

import subprocess
import sys
import time

import pytest

import mqlite
from mqlite.engine.maintenance.cleanup_records import CLAIM_MS
from mqlite.engine.operations import MaintenancePass
from mqlite.stores import cleanups, maintenance
from mqlite.stores.cleanups import SharedCleanup
from support import libsql, postgres
from support.patience import PATIENCE_S, eventually

HOUR_MS = 3_600_000
TASKS = """
import mqlite
app = mqlite.App(lambda: mqlite.open({location!r}))
app.task(name="mail")(lambda: None)
"""


@pytest.fixture(params=["file", "postgres", "libsql"])
def location(request, path):
    if request.param == "libsql":
        with libsql.sqlite_server(path) as server:
            yield server.url
    else:
        yield postgres.fresh_schema() if request.param == "postgres" else str(path)


@pytest.fixture
def process(location, clock):
    """Returns a function that creates one more process's part in an hourly cleanup."""

    def new_process(settings=""):
        hourly = MaintenancePass("hourly", HOUR_MS, list, is_cleanup=True, settings=settings)
        return SharedCleanup(hourly, mq.core.store.run, clock, mq.core.store.quick_cleanup_s)

    with mqlite.open(location, clock=clock) as mq:
        yield new_process


def runs(cleanup, meanwhile=lambda before_operation: None):
    done = []

    def plan(before_operation):
        before_operation()
        meanwhile(before_operation)
        done.append(True)

    cleanup.run_if_due(plan)
    return bool(done)


def test_one_process_runs_a_cleanup_in_each_interval(process, clock):
    first, second = process(), process()
    assert (runs(first), runs(second), runs(process())) == (True, False, False)
    clock.advance(HOUR_MS // 2)
    assert not runs(second)
    assert second.next_check_ms == HOUR_MS // 2
    clock.advance(HOUR_MS // 2)
    assert (runs(second), runs(first)) == (True, False)


def test_a_process_with_other_settings_runs_its_own_cleanup(process):
    assert [runs(process(settings)) for settings in "aba"] == [True, True, False]


def test_another_process_takes_over_only_from_a_dead_one(process, clock, monkeypatch):
    monkeypatch.setattr(cleanups, "_RENEW_AFTER_S", 0)
    first, second = process(), process()

    def work_and_die(before_operation):
        for _ in range(3):
            clock.advance(CLAIM_MS - 1)
            assert not runs(second)
            before_operation()
        raise SystemExit

    with pytest.raises(SystemExit):
        runs(first, work_and_die)
    clock.advance(CLAIM_MS)
    assert runs(second)


def test_a_closing_process_hands_its_cleanup_over_immediately(process):
    def close(_):
        raise mqlite.errors.Canceled("closing")

    with pytest.raises(mqlite.errors.Canceled):
        runs(process(), close)
    assert runs(process())


def store_old_history(location):
    month_ago = mqlite.ManualClock(int((time.time() - 30 * 86400) * 1000))
    with mqlite.open(location, clock=month_ago) as mq:
        mq.create_queue("default")
        mq.enqueue_batch(mqlite.job("default", "x") for _ in range(50))
        mq.complete_batch("default", mq.receive("default", max_messages=50))


def count_jobs(location):
    with mqlite.open(location, clock=mqlite.ManualClock()) as mq:
        return len(mq.list_jobs(state="completed"))


@pytest.mark.slow
def test_until_empty_deletes_overdue_history_but_a_reading_command_does_not(location, tmp_path):
    def run(*words):
        command = [sys.executable, "-m", "mqlite", *words, "--app=shop:app"]
        subprocess.run(command, cwd=tmp_path, check=True, timeout=PATIENCE_S)

    (tmp_path / "shop.py").write_text(TASKS.format(location=location))
    store_old_history(location)
    run("status")
    assert count_jobs(location) == 50
    run("worker", "--until-empty")
    assert count_jobs(location) == 0


@pytest.mark.realtime
def test_a_process_runs_an_overdue_cleanup_without_waiting_an_interval(location, monkeypatch):
    store_old_history(location)
    monkeypatch.setattr(maintenance, "FIRST_CLEANUP_MS", 1)
    with mqlite.open(location) as mq:
        assert mq.receive("default") == []
        eventually(lambda: not mq.list_jobs(state="completed"), within_s=45)
