"""Finding jobs by their parent, their wait or their limit, and counting those that are held."""

import pytest

import mqlite
from mqlite.engine.jobs import job_conditions, job_search
from mqlite.requests.jobs import FindJobs
from mqlite.requests.resumable import Gather, Park


def lease(mq, queue="q"):
    [message] = mq.receive(queue)
    return {"queue": queue, "seq_number": message.seq_number, "lock_token": message.lock_token}


def find(mq, **filters):
    pages = [mq.do(FindJobs(**filters, limit=2))]
    while before_seq := pages[-1].next_before_seq:
        pages.append(mq.do(FindJobs(**filters, limit=2, before_seq=before_seq)))
    return [job.id for page in pages for job in page.jobs]


def test_the_conditions_combine_with_other_filters_and_paging(mq, monkeypatch):
    monkeypatch.setattr(job_search, "_MAX_WINDOW_SIZE", 3)
    monkeypatch.setattr(job_conditions, "JOBS_PER_RANGE", 5)
    for queue in "q", "pages":
        mq.create_queue(queue)
    for job_id, kind, after_ms in ("a", "wait", 0), ("b", "wait", 9000), ("c", "sleep", 9000):
        mq.enqueue("q", id=job_id, subject=job_id)
        mq.do(Park(**lease(mq), kind=kind, name=f"for {job_id}", after_ms=after_ms))
    mq.enqueue("q", id="parent")
    shares = ["x", "y", ""] * 4
    children = [
        mqlite.job("pages", id=f"{share}{n}", limit=mqlite.limit("api", concurrency=1, share=share))
        for n, share in enumerate(shares)
    ]
    mq.do(Gather(**lease(mq), name="pages", jobs=children))
    mq.do(Park(**lease(mq, "pages"), kind="wait", name="checked"))
    mq.enqueue("q", id="other", limit=mqlite.limit("other", concurrency=1, share="x"))

    assert find(mq, without_parent=True) == ["other", "parent", "c", "b", "a"]
    assert find(mq, without_parent=True, state="blocked") == ["parent", "a"]
    assert find(mq, awaiting_signal=True) == ["x0", "b", "a"]
    assert find(mq, awaiting_signal=True, without_parent=True) == ["b", "a"]
    assert find(mq, awaiting_signal=True, task="b") == ["b"]
    assert find(mq, awaiting_signal=True, workflow="parent") == ["x0"]
    assert find(mq, awaiting_signal=True, state="queued") == []
    assert find(mq, limit_key="api", share="x") == ["x9", "x6", "x3", "x0"]
    assert find(mq, limit_key="api", share="") == ["11", "8", "5", "2"]
    assert find(mq, share="x", queue="q") == find(mq, limit_key="other") == ["other"]
    awaited = {job.id: job.awaited_signal for job in mq.list_jobs() if job.awaited_signal}
    assert awaited == {"a": "for a", "b": "for b", "x0": "checked"}
    assert [(each.blocked_jobs, each.limited) for each in mq.list_stats()] == [(1, 10), (2, 0)]
    with pytest.raises(mqlite.InvalidArgument, match="share"):
        find(mq, share="\0")


def test_a_job_no_longer_awaits_a_signal_after_its_wait(mq):
    mq.create_queue("q")
    for job_id in "canceled", "retried":
        mq.enqueue("q", id=job_id)
        mq.do(Park(**lease(mq), kind="wait", name="approved", after_ms=9000))
    assert mq.get_job("retried").awaited_signal == "approved"
    assert mq.cancel_job("canceled").awaited_signal == ""
    mq.signal_job("retried", "approved")
    mq.receive("q")[0].abandon(error="Broken", delay="1h")
    job = mq.get_job("retried")
    assert (job.state, job.awaited_signal) == ("scheduled", "")
    assert find(mq, awaiting_signal=True) == []


def test_one_request_gets_past_more_children_than_it_may_read(mq, monkeypatch):
    monkeypatch.setattr(job_search, "MAX_EXAMINED_JOBS", 10)
    mq.create_queue("q")
    mq.enqueue("q", id="parent")
    mq.do(Gather(**lease(mq), name="pages", jobs=[mqlite.job("q") for _ in range(40)]))
    page = mq.do(FindJobs(without_parent=True, limit=2))
    assert ([job.id for job in page.jobs], page.next_before_seq) == (["parent"], 0)


def test_jobs_are_listed_by_the_signal_that_they_await(mq, world):
    mq.create_queue("q")
    waits = [("wait", "approved", 0), ("wait", "paid", 0), ("wait", "approved", 9000)] * 3
    for number, (kind, name, after_ms) in enumerate([*waits, ("sleep", "approved", 9000)]):
        mq.enqueue("q", id=str(number), subject="even" if number % 2 == 0 else "odd")
        mq.do(Park(**lease(mq), kind=kind, name=name, after_ms=after_ms))
    mq.cancel_job("6")
    mq.signal_job("5", "approved")
    assert [job.id for job in mq.list_jobs(awaiting="approved")] == ["8", "3", "2", "0"]
    assert find(mq, awaiting="approved", task="even") == ["8", "2", "0"]
    mq.do(Park(**lease(mq), kind="wait", name="paid"))
    assert [job.id for job in mq.find_jobs(awaiting="paid").jobs] == ["7", "5", "4", "1"]
    world.later(9000)
    assert len(mq.receive("q", max_messages=9)) == 3
    assert find(mq, awaiting="approved") == ["3", "0"]
    assert mq.list_jobs(awaiting="other") == []


def test_a_listing_by_signal_does_not_read_the_other_waiting_jobs(mq):
    mq.create_queue("q")
    mq.enqueue_batch(mqlite.job("q", id=str(number)) for number in range(60))
    for message in mq.receive("q", max_messages=60):
        name = "rare" if message.job_id in ("0", "1") else "common"
        mq.do(Park("q", *message.lease, kind="wait", name=name))
    page = mq.find_jobs(awaiting="rare")
    assert (len(page.jobs), page.examined) == (2, 2)


def test_a_parent_counts_the_children_of_all_its_gathers(mq):
    mq.create_queue("q")
    mq.enqueue("q", id="parent")
    assert mq.get_job("parent").children == {}
    mq.do(Gather(**lease(mq), name="first", jobs=[mqlite.job("q")]))
    mq.receive("q")[0].complete()
    children = [*(mqlite.job("q") for _ in range(4)), mqlite.job("q", delay="1h")]
    mq.do(Gather(**lease(mq), name="second", jobs=children))
    done, failed, _ = mq.receive("q", max_messages=3)
    done.complete()
    failed.reject()
    job = mq.get_job("parent")
    assert job.children == {"scheduled": 1, "queued": 1, "running": 1, "completed": 2, "failed": 1}
    assert job.waiting_for == 3
    assert mq.list_jobs(state="blocked")[0].children == {}
