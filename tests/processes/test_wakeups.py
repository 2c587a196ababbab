"""Processes wake each other directly. Polling is off here, since it would hide lost wake-ups."""

from __future__ import annotations

import pytest

import mqlite
from mqlite.stores.sqlite import process_watcher
from support.patience import eventually, start


@pytest.fixture(params=["unix socket", "loopback port"])
def path(request, tmp_path):
    folder = tmp_path if request.param == "unix socket" else tmp_path / ("long" * 30)
    folder.mkdir(exist_ok=True)
    return folder / "mq.db"


@pytest.fixture
def no_polling(monkeypatch):
    monkeypatch.setattr(process_watcher, "POLL_INTERVAL_S", 1_000)
    monkeypatch.setattr(process_watcher, "FALLBACK_WAKE_INTERVAL_S", 1_000)


def waiting(mq, call, *arguments, **options):
    """The call, once it sleeps."""
    before = sum(map(mq.core.store.waiters.count_waiters, mq.core.store.waiters.active_channels()))
    running = start(call, *arguments, **options)
    waiters = mq.core.store.waiters
    eventually(lambda: sum(map(waiters.count_waiters, waiters.active_channels())) > before)
    return running


@pytest.mark.realtime
def test_each_send_wakes_a_receiver(no_polling, mq, other):
    sender = other().open()
    for number in range(20):
        receiving = waiting(mq, mq.receive, "q", wait="20s")
        sender.run(f"mq.send('q', '{number}')")
        assert [message.text for message in receiving.result(15)] == [str(number)]


@pytest.mark.realtime
def test_a_batch_wakes_as_many_receivers(no_polling, mq, other):
    receivers = [waiting(mq, mq.receive, "q", wait="20s") for _ in range(5)]
    other().open().run("mq.send_batch('q', list('abcde'))")
    assert sorted(each.result(15)[0].text for each in receivers) == list("abcde")


@pytest.mark.realtime
def test_a_short_ttl_set_by_another_process_expires_promptly(no_polling, mq, other):
    """Its pass runs only every 10 s by itself."""
    mq.receive("q")
    eventually(lambda: mq.core.store.due_times.earliest("expiry"))
    other().open().run("mq.send('q', ttl='10ms')")
    eventually(lambda: mq.stats("q").dead_lettered == 1, 8)


@pytest.mark.realtime
def test_the_end_of_a_job_wakes_its_caller(no_polling, mq, other):
    job = mq.enqueue("q", json=1)
    result = waiting(mq, mq.get_job, job.id, wait="20s")
    other().open().run("mq.receive('q')[0].complete(result=7)")
    assert result.result(15).result == 7


@pytest.mark.realtime
def test_deleting_a_queue_wakes_all_of_its_receivers(no_polling, mq, other):
    receivers = [waiting(mq, mq.receive, "q", wait="20s") for _ in range(3)]
    other().open().run("mq.delete_queue('q')")
    for each in receivers:
        with pytest.raises(mqlite.NotFound):
            each.result(15)


@pytest.mark.realtime
def test_a_suspended_receiver_holds_up_neither_senders_nor_receivers(no_polling, mq, other):
    suspended, sender = other().open(), other().open()
    suspended.run("threading.Thread(target=lambda: mq.receive('q', wait=20), daemon=True).start()")
    eventually(lambda: suspended.value("len(mq.core.store.waiters.active_channels())"))
    suspended.suspend()
    receiving = waiting(mq, mq.receive, "q", wait="20s")
    sender.run("for _ in range(2000): mq.send('q', 'x')")
    assert len(receiving.result(15)) == 1


@pytest.mark.realtime
def test_a_receiver_gets_the_message_despite_a_lost_wake_up(mq, other):
    sender = other().open()
    sender.run("mq.core.store.waiters.notify_other_processes = None")
    receiving = waiting(mq, mq.receive, "q", wait="20s")
    sender.run("mq.send('q', 'x')")
    assert len(receiving.result(15)) == 1
