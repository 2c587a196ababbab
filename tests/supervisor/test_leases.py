"""The supervisor keeps leases, whatever handlers do with the GIL or the file's write lock."""

import time

import pytest

import mqlite
from supervisor.conftest import everywhere
from support.patience import eventually

pytestmark = pytest.mark.realtime


@everywhere
def test_a_long_c_call_completes_once(site):
    site.mq.create_queue("q", lock_duration="2s")
    site.enqueue("gil", "a")
    site.start()
    job = site.finished("a")
    assert (job.state, job.attempts, job.result) == ("completed", 1, "a")
    assert site.names("began") == ["a"]


def test_messages_behind_a_long_c_call_go_to_another_worker(site):
    site.mq.create_queue("q")
    site.enqueue("gil-forever", "stuck")
    site.start(concurrency=4)
    site.until("descendant", "stuck")
    site.start("--log-level=warning")
    for number in range(6):
        site.enqueue("return", f"n{number}")
    assert [site.finished(f"n{number}").attempts for number in range(6)] == [1] * 6


@pytest.mark.parametrize(
    ("store", "action"), [("file", "lock"), ("file", "lock-and-complete"), ("http", "lock")]
)
def test_a_transaction_that_outlasts_the_lease_repeats_no_job(site, action):
    site.mq.create_queue("q", lock_duration="2s")
    site.mq.create_queue("plain", lock_duration="2s")
    site.mq.send("plain", "strict")
    site.enqueue("wait", "neighbor")
    site.enqueue("complete", "settler")
    site.start(concurrency=2)
    site.until("began", "settler")
    site.start()
    [plain] = site.mq.receive("plain")
    site.enqueue(action, "import")
    site.until("locked", "import")
    site.open("neighbor", "settler")
    time.sleep(11 if action == "lock-and-complete" else 4)  # also past both of the settler's waits
    site.open("import")
    with pytest.raises(mqlite.LockLost):
        plain.complete()
    for name in ("neighbor", "settler", "import"):
        job = site.finished(name)
        assert (job.state, job.attempts) == ("completed", 1)
    assert site.mq.get_job("settler").result == "mine"
    assert sorted(site.names("began")) == ["import", "neighbor", "settler"]


@pytest.mark.parametrize("store", ["postgres", "http"])
def test_the_lease_of_a_killed_worker_ends(site):
    site.mq.create_queue("q", lock_duration="2s")
    site.enqueue("sleep", "a")
    worker = site.start()
    site.until("began", "a")
    worker.kill()
    eventually(lambda: site.mq.get_job("a").state == "queued")
