"""A crash is charged to the job that caused it."""

import subprocess
import sys

import pytest

import mqlite
from supervisor.conftest import alive, everywhere
from support.patience import PATIENCE_S, eventually


@pytest.mark.parametrize(
    ("action", "cause"),
    [
        ("segfault", "was killed by SIGSEGV"),
        ("exit", "exited with code 7"),
        ("fork-and-crash", "exited with code 9"),
        ("sys.exit", "SystemExit: 3"),
    ],
)
def test_only_the_job_that_crashes_fails_and_no_other_runs_twice(site, action, cause):
    site.mq.create_queue("q", max_delivery_count=1, lock_duration="1h")
    names = [f"n{number}" for number in range(60)]
    for name in names:
        site.enqueue(action if name == "n40" else "return", name)
    site.start()
    jobs = [*map(site.finished, names)]
    assert [job.id for job in jobs if job.state != "completed"] == ["n40"]
    assert cause in jobs[40].error
    assert site.names("began") == names


@everywhere
def test_suspects_run_again_in_isolation_without_losing_an_attempt(site):
    site.mq.create_queue("q", max_delivery_count=2, lock_duration="1h")
    for action, name in (
        ("wait", "a"),
        ("wait", "b"),
        ("complete-and-wait", "done"),
        ("segfault-later", "bad"),
    ):
        site.enqueue(action, name)
    site.start(concurrency=4)
    for name in ("a", "b", "bad"):
        site.until("began", name)
    site.until("completed", "done")
    site.open("bad")
    bad = site.finished("bad")
    assert (bad.state, bad.attempts) == ("failed", 2)
    assert "SIGSEGV" in bad.error
    assert site.until("began", "a", times=2) != site.until("began", "b", times=2)
    site.open("a", "b")
    assert [(job.state, job.attempts) for job in map(site.finished, "ab")] == [("completed", 1)] * 2
    assert [site.names("began").count(name) for name in ("a", "b", "done")] == [2, 2, 1]


@everywhere
def test_a_job_with_one_attempt_is_not_started_again(site):
    site.mq.create_queue("q", max_delivery_count=1)
    site.enqueue("wait", "a")
    site.enqueue("segfault-later", "bad")
    site.start(concurrency=2)
    site.until("began", "a")
    site.open("bad")
    assert "this job and others was killed by SIGSEGV" in site.finished("a").error
    assert site.finished("bad").state == "failed"
    assert sorted(site.names("began")) == ["a", "bad"]


@pytest.mark.realtime
def test_a_suspect_keeps_its_timeout(site):
    site.mq.create_queue("q", max_delivery_count=2)
    site.enqueue("sleep", "hung")
    site.enqueue("segfault-later", "bad")
    site.start(concurrency=2, timeout="2s", grace=0)
    site.until("began", "hung")
    site.open("bad")
    assert site.finished("hung").error.startswith("TimeoutError")


def test_a_handler_that_returns_in_its_fork_too_completes_once(site):
    site.mq.create_queue("q")
    site.enqueue("fork-and-return", "a")
    site.enqueue("return", "b")
    site.start()
    assert [site.finished(name).result for name in "ab"] == ["a", "b"]
    assert site.names("began") == ["a", "b"]


def test_the_fork_of_a_handler_exits_with_the_status_that_python_gives(site):
    site.mq.create_queue("q")
    expected = {"3": 3, "0": 0, "null": 0, "[]": 1, "raise": 1}
    jobs = {name: site.mq.enqueue("q", json=["fork-and-end", name]).id for name in expected}
    site.start()
    assert {name: site.finished(job).result for name, job in jobs.items()} == expected
    assert "ValueError: no good" in site.log


@pytest.mark.parametrize("attempts", [1, 2])
def test_killing_the_whole_worker_dead_letters_nothing_unstarted(site, attempts):
    site.mq.create_queue("q", max_delivery_count=attempts)
    site.mq.enqueue_batch(
        mqlite.job("q", json=["kill-worker" if n == 300 else "return", f"n{n}"]) for n in range(900)
    )
    for _ in range(attempts):
        site.start().wait(PATIENCE_S)
        eventually(lambda: site.mq.maintain() or not site.mq.stats("q").locked)
    dead = {each.json()[1] for each in site.mq.peek("q", state="dead_lettered", max_messages=1000)}
    assert "n300" in dead
    assert dead <= set(site.names("began"))


IN_PROCESS = """
import os, mqlite

def handle(message):
    if message.text == "300":
        os._exit(1)

mqlite.open("mq.db").receiver("q", concurrency=8).run(handle)
"""


def test_a_receiver_that_dies_dead_letters_no_later_message(tmp_path):
    with mqlite.open(tmp_path / "mq.db") as mq:
        mq.create_queue("q", max_delivery_count=1)
        mq.send_batch("q", map(str, range(900)))
    subprocess.run(
        [sys.executable, "-c", IN_PROCESS], cwd=tmp_path, check=False, timeout=PATIENCE_S
    )
    with mqlite.open(tmp_path / "mq.db") as mq:
        dead = [int(each.text) for each in mq.peek("q", state="dead_lettered", max_messages=1000)]
    # One may have been claimed in the instant of the crash.
    assert max(dead) in (300, 301)


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the child ends after its C call")
def test_children_and_their_descendants_end_with_the_supervisor(site):
    site.mq.create_queue("q")
    site.enqueue("gil-forever", "a")
    worker = site.start()
    pids = site.until("began", "a"), site.until("descendant", "a")
    worker.kill()
    eventually(lambda: not any(map(alive, pids)))
