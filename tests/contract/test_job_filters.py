"""Any combination of filters selects exactly the jobs that match each of them."""

import random

import pytest

import mqlite
from mqlite.engine.activity import bulk_actions
from mqlite.engine.jobs import job_search

QUEUES = ("a", "b")


@pytest.fixture(params=[1, 2])
def rng(request):
    return random.Random(request.param)


@pytest.fixture
def jobs(mq, rng, monkeypatch):
    """Three workflows with jobs in many states. A job's id begins with that of its first job."""
    # With small pages, a search switches between indexes as it does in a large database.
    monkeypatch.setattr(bulk_actions, "PAGE_SIZE", 2)
    monkeypatch.setattr(job_search, "_MAX_WINDOW_SIZE", 3)
    for queue in QUEUES:
        mq.create_queue(queue)
    mq.enqueue_batch(mqlite.job("a", id=first) for first in "xyz")
    mq.complete_batch("a", mq.receive("a", max_messages=3))
    mq.enqueue_batch(
        mqlite.job(rng.choice(QUEUES), id=f"{first}{n}", after=first, subject=rng.choice("st"))
        for n, first in enumerate(rng.choices("xyz", k=30))
    )
    for queue in QUEUES:
        for message in mq.receive(queue, max_messages=11):
            match rng.choice(["completed", "failed", "canceled", "running"]):
                case "completed":
                    message.complete()
                case "failed":
                    message.reject()
                case "canceled":
                    message.release()
                    mq.cancel_job(message.job_id)
    return mq.list_jobs()


def fields(job):
    return {"workflow": job.id[0], "queue": job.queue, "state": job.state, "task": job.subject}


def draw_filters(rng, jobs):
    job = rng.choice([job for job in jobs if job.subject])
    return dict(rng.sample([*fields(job).items()], rng.randint(2, 4)))


def matching(jobs, filters):
    return [job.id for job in jobs if filters.items() <= fields(job).items()]


def test_a_search_finds_the_matching_jobs(mq, rng, jobs):
    for _ in range(12):
        filters = draw_filters(rng, jobs)
        pages = [mq.find_jobs(**filters, limit=2)]
        while before_seq := pages[-1].next_before_seq:
            pages.append(mq.find_jobs(**filters, limit=2, before_seq=before_seq))
        assert [job.id for page in pages for job in page.jobs] == matching(jobs, filters), filters


def test_a_delete_leaves_the_other_jobs_unchanged(mq, rng, jobs):
    for _ in range(4):
        filters = draw_filters(rng, jobs)
        selected = matching(jobs, filters)
        others = [job for job in jobs if job.id not in selected]
        mq.delete_matching(**filters, jobs_only=True)
        jobs = mq.list_jobs()
        assert [job for job in jobs if job.id not in selected] == others, filters
        assert all(job.finished for job in jobs if job.id in selected), filters
