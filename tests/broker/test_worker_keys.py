"""A worker belongs to the credential that registered it, and only an operator can drain it."""

from __future__ import annotations

import sqlite3
from contextlib import ExitStack, closing

import pytest

import mqlite
from broker.keying import create
from broker.support import TOKEN, TOKENS
from mqlite import PermissionDenied
from mqlite.receiver.dispatcher import heartbeats
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import TaskSample, WorkerReport
from support import libsql, postgres
from support.patience import eventually, start


class Site:
    def __init__(self, stack, location):
        self._stack, self.location = stack, location
        self.mq = stack.enter_context(mqlite.open(location, clock=mqlite.ManualClock()))
        self._url = stack.enter_context(self.mq.serving(tokens=TOKENS))

    def connect(self, token):
        return self._stack.enter_context(mqlite.connect(self._url, token=token))

    def listener(self, **given):
        """A client with a key of its own, and the key's id."""
        created = create(self.mq, "listen", **given)
        return self.connect(created.token), created.key.id


@pytest.fixture(params=["file", "postgres", pytest.param("libsql", marks=pytest.mark.libsql)])
def site(request, tmp_path):
    with ExitStack() as stack:
        location = str(tmp_path / "mq.db")
        if request.param == "postgres":
            location = postgres.fresh_schema()
        elif request.param == "libsql":
            location = stack.enter_context(libsql.turso_server(tmp_path / "mq.db")).url
        yield Site(stack, location)


def beat(mq, id_="w", host="own", **more):
    return mq.do(Heartbeat(worker=WorkerReport(id=id_, host=host), **more))


def test_a_credential_reports_only_for_its_own_workers(site):
    credentials = [site.listener()[0], site.listener()[0], site.connect(TOKEN)]
    samples = [TaskSample(queue="q", task="t", succeeded=1)]
    site.mq.create_queue("q")
    for number, own in enumerate(credentials):
        id_ = f"w{number}"
        beat(own, id_)
        site.mq.clock.advance(31_000)
        for other in (each for each in credentials if each is not own):
            for forged in ({"draining": True}, {"stopped": True}, {"batch": 9, "samples": samples}):
                with pytest.raises(PermissionDenied, match="another credential"):
                    beat(other, id_, "forged", **forged)
        [found] = [each for each in site.mq.list_workers() if each.id == id_]
        assert (found.host, found.state) == ("own", "dead")
        assert not beat(own, id_, batch=1, samples=samples).drain
    assert [each.succeeded for each in site.mq.task_stats()] == [3]


def test_a_draining_heartbeat_is_no_drain_order_even_with_a_shared_key(site):
    shared, _ = site.listener()
    assert not beat(shared, draining=True).drain
    assert site.mq.list_workers()[0].state == "draining"
    assert not beat(shared).drain
    assert site.mq.list_workers()[0].state == "running"
    site.mq.drain_worker("w")
    assert [beat(shared).drain, beat(shared).drain] == [True, True]
    assert site.mq.list_workers()[0].state == "draining"


@pytest.mark.parametrize("ending", ["revoked", "expired"])
def test_a_new_key_takes_over_when_the_old_one_has_ended(site, ending):
    (old, old_id), (new, _), (third, _) = (
        site.listener(expires_at=at) for at in ("9s", None, None)
    )
    beat(old)
    site.mq.drain_worker("w")
    with pytest.raises(PermissionDenied):
        beat(new)
    if ending == "revoked":
        site.mq.revoke_key(old_id)
    else:
        site.mq.clock.advance(9000)
    assert beat(new).drain
    with pytest.raises(PermissionDenied):
        beat(third)


def test_a_worker_of_the_previous_release_belongs_to_the_next_key_that_reports(tmp_path):
    with ExitStack() as stack:
        site = Site(stack, tmp_path / "mq.db")
        with closing(sqlite3.connect(site.location)) as connection, connection:
            connection.execute(
                "INSERT INTO mqlite_workers (worker_id, started_at, seen_at, counted, drain,"
                """ stopped, report) VALUES ('w', ?1, ?1, 0, 1, 0, '{"id": "w"}')""",
                (site.mq.clock.now(),),
            )
        assert beat(site.listener()[0]).drain
        with pytest.raises(PermissionDenied):
            beat(site.listener()[0])


def test_a_running_worker_registers_again_when_its_key_is_rotated(monkeypatch):
    monkeypatch.setattr(heartbeats, "_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(heartbeats, "HEARTBEAT_INTERVAL_MS", 50)
    with ExitStack() as stack:
        site = Site(stack, ":memory:")
        site.mq.create_queue("q")
        (worker, _), (rotated, _) = site.listener(), site.listener()
        send = heartbeats.Heartbeats._send

        def send_with_new_key(self, *arguments, **options):
            """As a proxy would that adds the token."""
            self._mq = rotated
            send(self, *arguments, **options)

        receiver = worker.receiver("q")
        running = start(receiver.run, lambda message: None)
        stack.callback(receiver.stop)
        eventually(site.mq.list_workers)
        [first] = site.mq.list_workers()
        monkeypatch.setattr(heartbeats.Heartbeats, "_send", send_with_new_key)
        eventually(lambda: len(site.mq.list_workers()) == 2)
        [second] = [each for each in site.mq.list_workers() if each.id != first.id]
        job = site.mq.enqueue("q")
        eventually(lambda: site.mq.get_job(job).finished)
        assert [attempt.worker for attempt in site.mq.attempts(job)] == [second.id]
        site.mq.drain_worker(second)
        running.result()
