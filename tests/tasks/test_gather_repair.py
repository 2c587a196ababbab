"""Tasks whose gather has failed, or would never end."""

import threading

import pytest

import mqlite
from mqlite import current_task, testing


def test_a_plain_retry_of_parents_and_children_completes_them(app):
    prices = {}
    price = app.task(name="price", retries=0)(lambda item: prices[item])
    total = app.task(name="total", retries=0)(
        lambda: current_task().gather("all", map(price.job, "ab"))
    )
    job = total.enqueue()
    for item in "ab":
        testing.work(app)
        assert f"KeyError: '{item}'" in job.status().error
        prices[item] = 1
        app.mq.retry_matching(state="failed")
    assert job.result() == [1, 1]


def test_a_cycle_fails_a_job_without_retries(app):
    @app.task(name="crawl", unique=True)
    def crawl(page: int):
        current_task().gather("links", [crawl.job(1 - page)])

    first, second = crawl.enqueue(0), crawl.enqueue(1)
    testing.work(app)
    assert second.status().state == "failed"
    assert f"waits for job '{first.id}' (crawl)" in second.status().error


@pytest.mark.slow
def test_a_worker_runs_a_revived_child_that_it_has_stopped(tmp_path):
    app = mqlite.App(tmp_path / "jobs.db", retries=0)
    started = threading.Event()

    @app.task(name="child")
    def child():
        if not started.is_set():
            started.set()
            while not current_task().canceled:
                threading.Event().wait(0.01)
        return 1

    parent = app.task(name="parent")(
        lambda: current_task().gather("all", [child.using(id="c").job()])
    ).enqueue()
    worker = threading.Thread(target=app.run)
    worker.start()
    try:
        assert started.wait(60)
        app.get_job("c").cancel()
        with pytest.raises(mqlite.JobFailed):
            parent.result(60)
        app.get_job("c").retry()
        parent.retry()
        assert parent.result(60) == [1]
    finally:
        app.stop()
        worker.join()
        app.close()
