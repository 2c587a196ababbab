"""Tasks that fill every slot with `result()` fail only if none of them can continue."""

from support.patience import PATIENCE_S, eventually

SHOP = """
import mqlite
app = mqlite.App(concurrency=2, retries=0)

@app.task(name="wait", queue="q")
def wait(job_id: str) -> str:
    return app.get_job(job_id).result()
"""


def start_waiting(site, **awaited_by_job):
    site.mq.create_queue("q", max_counts="failures")
    for job_id, awaited in awaited_by_job.items():
        site.mq.enqueue("q", json={"args": [awaited]}, subject="wait", id=job_id)
    (site.folder / "shop.py").write_text(SHOP)
    site.start("--processes", "1", app="shop:app")


def test_waits_that_end_in_another_queue_are_no_deadlock(site):
    site.mq.create_queue("other", lock_duration="5m")
    site.mq.enqueue("other", id="c")
    [message] = site.mq.receive("other")
    start_waiting(site, a="b", b="c")
    eventually(lambda: any(len(worker.running) == 2 for worker in site.mq.list_workers()))
    assert site.mq.get_job("a", wait="4s").error == ""  # Each job checks once a second.
    message.complete(result="done")
    assert site.mq.wait_job("a", timeout=PATIENCE_S) == "done"


def test_jobs_that_wait_for_each_other_fail(site):
    start_waiting(site, a="b", b="a")
    jobs = [site.finished(name) for name in "ab"]
    assert [job.state for job in jobs] == ["failed", "failed"]
    assert any("every worker slot" in job.error for job in jobs)
