"""Tasks whose gather has failed, or would never end."""

import threading
from contextlib import suppress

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


@pytest.mark.parametrize("how", ["job", "bulk", "grandparent"])
def test_a_retry_lists_the_canceled_children_of_the_gather_that_failed(app, how):
    faults = ["a bad deploy"]

    @app.task(name="page", limit=1)
    def page(number: int):
        if faults and number == 1:
            app.mq.cancel_matching(task=page, state=["limited", "queued"])
            raise mqlite.Reject("rejected")
        return number

    @app.task(name="document", retries=0)
    def document():
        return current_task().gather("pages", [page.using(id=f"p{n}").job(n) for n in range(4)])

    @app.task(name="folder", retries=0)
    def folder():
        return current_task().gather("documents", [document.job()])[0]

    job = (folder if how == "grandparent" else document).enqueue()
    testing.work(app)
    faults.clear()
    if how == "bulk":
        reports = []
        app.mq.retry_matching(task=document, restore=True, progress=reports.append)
        retried = reports[-1]
    else:
        retried = job.retry()
    assert [*retried.still_canceled] == ["p2", "p3"]
    for child_id in retried.still_canceled:
        assert app.mq.get_job(child_id).state == "canceled"
        app.mq.retry_job(child_id)
    assert job.result() == [0, 1, 2, 3]


def test_a_retry_lists_no_canceled_child_that_the_parent_can_do_without(app):
    faults = ["a bad deploy"]
    fine = app.task(name="fine")(lambda: 1)
    broken = app.task(name="broken", retries=0)(lambda: 1 // (not faults))

    @app.task(name="parent", retries=0)
    def parent():
        with suppress(mqlite.JobFailed):
            current_task().gather("optional", [fine.using(id="optional", delay="1h").job()])
        chains = [
            mqlite.chain(broken.job(), fine.using(id="next").job()),
            mqlite.chain(fine.job(), on_failure=fine.job()),
        ]
        current_task().gather("needed", chains)

    job = parent.enqueue()
    testing.work(app)
    app.mq.cancel_job("optional")
    testing.work(app)
    faults.clear()
    retried = job.retry()
    assert (retried.restored, retried.still_canceled) == (["next"], [])
    job.result()


def test_the_result_of_a_canceled_chain_has_the_failure_as_its_cause(stored_app):
    first = stored_app.task(lambda: 1 / 0, name="first", retries=0)
    last = stored_app.task(lambda: None, name="last")
    before = first.enqueue()
    with pytest.raises(mqlite.JobFailed) as raised:
        last.using(after=before).enqueue().result()
    assert raised.value.__cause__.job.id == before.id
    assert "ZeroDivisionError" in str(raised.value.__cause__)
