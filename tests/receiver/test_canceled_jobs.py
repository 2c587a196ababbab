"""A cleanup follows its canceled job within seconds, although the lease would last much longer."""

import threading

import pytest

import mqlite
from mqlite.engine.jobs import cancel_call_enqueueing
from mqlite.receiver.dispatcher.hints import QueueHints
from mqlite.receiver.dispatcher.settling import Settler
from support.patience import PATIENCE_S, eventually, start


def fail_twice(monkeypatch, owner, name):
    real, failures = (
        getattr(owner, name),
        [mqlite.Unavailable("locked", reason="database_locked")] * 2,
    )

    def failing(*arguments):
        if failures:
            raise failures.pop()
        return real(*arguments)

    monkeypatch.setattr(owner, name, failing)
    return failures


@pytest.fixture
def mq(tmp_path):
    with mqlite.open(tmp_path / "mq.db") as mq:
        mq.create_queue("undo")
        yield mq


def cancel_while_running(mq):
    began = threading.Event()

    def handle(message):
        began.set()
        eventually(lambda: message.lost)

    [job] = mq.enqueue_batch(mqlite.chain(mqlite.job("q"), on_cancel=mqlite.job("undo")))
    receiver = mq.receiver("q")
    running = start(receiver.run, handle)
    try:
        assert began.wait(PATIENCE_S)
        mq.cancel_job(job)
        eventually(lambda: mq.list_jobs("undo"))
    finally:
        receiver.stop()
        running.result()


@pytest.mark.slow
@pytest.mark.parametrize(
    "failing",
    [(Settler, "_send_releases"), (cancel_call_enqueueing, "find_ready_calls")],
    ids=["release", "enqueue"],
)
def test_a_transient_error_does_not_leave_the_cleanup_to_the_lease(mq, monkeypatch, failing):
    mq.create_queue("q", lock_duration="1h")
    monkeypatch.setattr(cancel_call_enqueueing, "review_all", lambda: iter(()))
    failures = fail_twice(monkeypatch, *failing)
    cancel_while_running(mq)
    assert not failures


@pytest.mark.realtime
def test_a_worker_that_only_sees_a_refused_renewal_reports_that_the_job_has_stopped(
    mq, monkeypatch
):
    releases, send_releases = [], Settler._send_releases
    monkeypatch.setattr(QueueHints, "_mark_canceled", lambda *_: None)
    monkeypatch.setattr(
        Settler, "_send_releases", lambda *args: releases.append(1) or send_releases(*args)
    )
    mq.create_queue("q", lock_duration="6s")
    cancel_while_running(mq)
    assert releases
