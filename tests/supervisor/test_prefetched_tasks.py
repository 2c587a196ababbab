"""A worker prefetches tasks, but never a job that its death would leave without an attempt."""

import pytest

import mqlite
from mqlite.types.queues import TASK_QUEUE_SETTINGS
from patience import eventually
from supervisor.conftest import everywhere

SHOP = """
import mqlite
from application import gate, note
app = mqlite.App(concurrency=1)
app.task(name="quick")(lambda: None)
app.task(name="slow")(lambda name: note("began", name) or gate(name))
app.task(name="once", aliases=["former"], retries=0)(lambda: note("began", "once"))
"""
PATIENT = """
from mqlite.receiver.dispatcher import slots, watchdog
slots.PREFETCH_WINDOW_MS = watchdog.PREFETCH_WAIT_MS = 3_600_000
"""


@everywhere
@pytest.mark.parametrize(
    ("subject", "flags"), [("once", []), ("former", ["--in-process"]), ("undeclared", [])]
)
def test_prefetching_stops_before_a_job_that_may_have_one_attempt(site, subject, flags):
    def job(subject, **kwargs):
        return mqlite.job("default", json={"kwargs": kwargs}, subject=subject)

    (site.folder / "shop.py").write_text(SHOP)
    (site.folder / "sitecustomize.py").write_text(PATIENT)
    site.environment["PYTHONPATH"] = str(site.folder)
    site.mq.create_queue("default", **TASK_QUEUE_SETTINGS)
    warm_up = [job("slow", name="open"), *(job("quick") for _ in range(40))]
    jobs = [*warm_up, job("slow", name="shut"), job("quick"), job(subject), job("quick")]
    *_, before, single, after = site.mq.enqueue_batch(jobs)
    site.open("open")
    site.start(*flags, app="shop:app")
    site.until("began", "shut")
    eventually(lambda: site.mq.get_job(before.id).state == "running")
    assert [site.mq.get_job(each.id).state for each in (single, after)] == ["queued"] * 2
    site.open("shut")
    assert site.finished(after.id).state == "completed"
    assert site.names("began").count("once") == (subject != "undeclared")
