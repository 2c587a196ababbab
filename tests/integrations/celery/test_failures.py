"""Other pools, beat, and what happens when workers or the database die."""

import sys
from types import SimpleNamespace

import pytest
from celery import chord
from celery.exceptions import TimeoutError as ResultTimeout

import mqlite
from mqlite.integrations.celery import backend
from support import postgres
from support.patience import PATIENCE_S, lines, start

from .conftest import kill, until

pytestmark = pytest.mark.slow
WAIT = {"timeout": PATIENCE_S}
SHORT_LEASE = {
    "broker_transport_options": {"lease": 3},
    "control_queue_expires": 1,
    "event_queue_expires": 1,
}


@pytest.mark.parametrize(
    ("pool", "kind"),
    [
        ("solo", "file"),
        ("threads", "file"),
        ("gevent", "file"),
        ("gevent", "postgres"),
        ("gevent", "http"),
    ],
)
def test_other_pools_run_tasks_and_stop_cleanly(make_site, pool, kind):
    if pool == "gevent":
        pytest.importorskip("gevent")
    site = make_site(kind)
    worker = site.worker("-P", pool)
    header = [site.task("add").s(n, n) for n in range(20)]
    assert chord(header, site.task("total").s()).delay().get(**WAIT) == 380
    assert site.app.control.ping(["one@test"], **WAIT)
    worker.terminate()
    assert worker.wait(PATIENCE_S) == 0
    assert site.mq.stats("celery").total == 0
    assert not [name for name in site.queues() if "pidbox" in name]
    assert "Traceback" not in site.log()


@pytest.mark.parametrize("command", [["beat"], ["worker", "-B", "-c1", "--max-tasks-per-child=1"]])
def test_beat_sends_periodic_tasks(make_site, tmp_path, command):
    entry = {"task": "note", "schedule": 0.2, "args": [str(tmp_path / "notes"), "tick"]}
    site = make_site(beat_schedule={"tick": entry})
    site.start(*command)
    if command == ["beat"]:
        site.worker("-P", "solo")
    until(lambda: len(lines(tmp_path / "notes")) >= 3)


@pytest.mark.parametrize(("pool", "kind"), [("solo", "file"), ("prefork", "postgres")])
@pytest.mark.realtime
def test_a_long_task_keeps_its_lease(make_site, tmp_path, pool, kind):
    site = make_site(kind, **SHORT_LEASE)
    site.worker("-P", pool)
    result = site.task("gated").delay(str(tmp_path / "gate"))
    [first] = until(lambda: site.mq.peek("celery", state="locked"))
    until(lambda: site.mq.clock.now() > first.locked_until_ms + 1500)
    [held] = site.mq.peek("celery")
    assert (held.state, held.delivery_count) == ("locked", 1)
    (tmp_path / "gate.open").touch()
    assert result.get(**WAIT) is False
    until(lambda: site.mq.stats("celery").total == 0)
    assert len(lines(tmp_path / "gate")) == 1


@pytest.mark.parametrize("kind", ["file", "postgres", "http"])
@pytest.mark.realtime
def test_a_killed_workers_tasks_return_and_its_queues_go(make_site, tmp_path, kind):
    site = make_site(kind, **SHORT_LEASE)
    victim = site.worker()
    temporary = set(site.queues()) - {"celery", "sports"}
    assert len(temporary) == 3  # for commands, gossip and broadcast tasks
    results = [site.task("gated").delay(str(tmp_path / "gate")) for _ in range(5)]
    until(lambda: len(lines(tmp_path / "gate")) == 2 and site.mq.stats("celery").locked == 5)
    kill(victim)
    (tmp_path / "gate.open").touch()
    site.worker(name="two")
    assert [result.get(**WAIT) for result in results] == [True] * 5
    until(lambda: not temporary & set(site.queues()))
    until(lambda: site.app.control.ping(["two@test"], timeout=2))


@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGTERM")
@pytest.mark.realtime
def test_a_warm_shutdown_finishes_running_tasks_and_returns_the_rest(make_site, tmp_path):
    site = make_site()
    worker = site.worker()
    for _ in range(5):
        site.task("gated").delay(str(tmp_path / "gate"))
    until(lambda: len(lines(tmp_path / "gate")) == 2)
    # Celery discards a task, without acknowledging it, if the main process has not seen it start.
    inspect = site.app.control.inspect(["one@test"], timeout=2)
    until(lambda: len((inspect.active() or {}).get("one@test", ())) == 2)
    worker.terminate()
    until(lambda: not [name for name in site.queues() if "one@test.celery.pidbox" in name])
    (tmp_path / "gate.open").touch()
    assert worker.wait(PATIENCE_S) == 0
    left = site.mq.peek("celery")
    assert len(left) + len(lines(tmp_path / "gate")) == 5
    assert {(each.state, each.delivery_count) for each in left} <= {("active", 0)}


@pytest.mark.realtime
def test_a_worker_and_a_waiting_caller_outlive_a_database_restart(make_site, tmp_path):
    site = make_site("postgres")
    site.worker()
    running = site.task("gated").delay(str(tmp_path / "gate"))
    until(lambda: running.state == "WAITING")
    waiting = start(running.get, **WAIT)
    postgres.restart()
    (tmp_path / "gate.open").touch()
    assert waiting.result() is False
    assert site.task("add").delay(1, 2).get(**WAIT) == 3
    until(lambda: site.mq.stats("celery").total == 0)
    assert len(lines(tmp_path / "gate")) == 1
    until(lambda: site.app.control.ping(["one@test"], timeout=2))


@pytest.mark.parametrize("share_of_wait", [0, 0.75, 1])
def test_get_ends_with_its_timeout_while_the_broker_is_down(make_site, monkeypatch, share_of_wait):
    """The client can spend any part of a wait on its own retries before it raises."""
    result = make_site("http").task("add").delay(1, 2)
    sleeps = []

    def get_values(*_, wait=0, **__):
        sleeps.append(wait * share_of_wait)
        raise mqlite.Unavailable("the broker has stopped", reason="unreachable")

    clock = SimpleNamespace(monotonic=lambda: sum(sleeps), sleep=sleeps.append)
    monkeypatch.setattr(backend, "time", clock)
    monkeypatch.setattr(mqlite.Client, "get_values", get_values)
    with pytest.raises(ResultTimeout):
        result.get(timeout=2.5)
    assert sum(sleeps) == 2.5


def test_a_new_worker_learns_of_revoked_tasks_from_the_others(make_site):
    site = make_site()
    site.worker("-P", "solo")
    site.app.control.revoke("revoked-id", reply=True, destination=["one@test"], **WAIT)
    site.worker("-P", "solo", name="two", mingle=True, patient_mingle=True)
    assert site.app.control.inspect(["two@test"], **WAIT).revoked() == {"two@test": ["revoked-id"]}
