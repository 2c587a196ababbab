"""A paused property next to 0.5.0, and with the jobs of earlier ones."""

import pytest

import mqlite
from released import test_additions
from released.test_additions import outbox, remove_additions, rows
from released.test_blocking import run_in_0_5
from released.test_older_workers import running_worker

url = test_additions.url


def taken(mq):
    return "".join(message.job_id for message in mq.receive("q", max_messages=9))


@pytest.mark.slow
def test_0_5_frees_no_held_job_for_this_one(url, tmp_path):
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        mq.pause_task("t")
        mq.pause_property("tenant", "acme")
        for job_id, task in ("a", "other"), ("b", "t"):
            mq.enqueue("q", id=job_id, subject=task, properties={"tenant": "acme"})
    code = """
        mq.maintain()
        assert (mq.receive("q"), mq.examine()) == ([], [])
        mq.resume_task("t")
        mq.enqueue("q", id="c", properties={"tenant": "acme"})
        limit = mqlite.limit("api", concurrency=1)
        mq.enqueue_batch(mqlite.job("q", id=x, properties={"tenant": "acme"}, limit=limit) for x in "de")
        mq.enqueue("q", id="x", limit=limit)
    """
    run_in_0_5(tmp_path, url, code)
    with mqlite.open(url) as mq:
        [other] = mq.receive("q", max_messages=9)
        other.complete()
        assert (other.job_id, mq.list_paused_properties()[0].held) == ("x", 5)
        mq.resume_property("tenant", "acme")
    run_in_0_5(tmp_path, url, "assert len(mq.receive('q', max_messages=9)) == 4")


@pytest.mark.slow
def test_a_pause_names_a_worker_of_0_5(tmp_path):
    path = str(tmp_path / "mq.db")
    with (
        running_worker("0.5.0", tmp_path, MQLITE_DB=path) as (_, worker_id),
        mqlite.open(path) as mq,
    ):
        with pytest.warns(UserWarning, match=f"ignore a paused property.*'{worker_id}'"):
            mq.pause_property("tenant", "a")
        assert mq.get_job("later").paused == "property"


def test_jobs_without_indexed_properties_are_held(url):
    clock = mqlite.ManualClock()
    with mqlite.open(url, clock=clock) as mq:
        mq.create_queue("q", lock_duration="1h")
        for job_id in "fra":
            mq.enqueue("q", id=job_id, properties={"tenant": "acme"})
        mq.enqueue("q", id="s", properties={"tenant": "acme"}, delay=1)
        mq.enqueue("q", id="x", properties={"tenant": "other"})
        failed, running = mq.receive("q", max_messages=2)
        failed.reject()
        # This is how version 0.3 has stored jobs.
        rows(url, "UPDATE mqlite_jobs SET call_id = abs(call_id) RETURNING seq")
        rows(url, "DELETE FROM mqlite_job_properties RETURNING seq")
        mq.pause_property("tenant", "acme")
        assert mq.get_job("a").state == "deferred"
        running.release()
        mq.retry_job("f")
        clock.advance(1000)
        mq.maintain()
        assert (taken(mq), mq.list_paused_properties()[0].held) == ("x", 4)
        mq.resume_property("tenant", "acme")
        assert sorted(taken(mq)) == [*"afrs"]


@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
def test_what_an_outbox_enqueues_is_held_before_and_after_the_migration(url):
    with mqlite.open(url) as mq:
        mq.create_queue("q")
    remove_additions(url)
    with outbox(url) as box:
        box.enqueue("q", id="before", subject="t", properties={"tenant": "a"})
    with mqlite.open(url) as mq:
        mq.pause_property("tenant", "a")
        with outbox(url) as box:
            job = box.enqueue("q", id="after", subject="t", properties={"tenant": "a"})
        assert (job.state, mq.list_paused_properties()[0].held, taken(mq)) == ("deferred", 2, "")
