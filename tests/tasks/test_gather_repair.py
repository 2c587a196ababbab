"""Tasks whose gather has failed, or would never end."""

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
