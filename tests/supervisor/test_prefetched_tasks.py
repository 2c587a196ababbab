"""A worker prefetches tasks, but never a job that its death would leave without an attempt."""

import psutil
import pytest

import mqlite
from mqlite.types.queues import TASK_QUEUE_SETTINGS
from supervisor.conftest import everywhere
from support.patience import eventually

SHOP = """
import mqlite
from application import gate, note
from mqlite.receiver.dispatcher import slots
assert slots.PREFETCH_WINDOW_MS == 3_600_000, "the start-up code has not run"
app = mqlite.App(concurrency=1)
app.task(name="quick")(lambda: None)
app.task(name="slow")(lambda name: note("began", name) or gate(name))
app.task(name="once", aliases=["former"], retries=0)(lambda: note("began", "once"))
"""
PATIENT = """
from mqlite.receiver.dispatcher import slots, watchdog
from mqlite.supervisor import children
slots.PREFETCH_WINDOW_MS = watchdog.PREFETCH_WAIT_MS = children.START_TIMEOUT_MS = 3_600_000
"""


def job(subject, **kwargs):
    return mqlite.job("default", json={"kwargs": kwargs}, subject=subject)


def prepare(site, source=SHOP):
    (site.folder / "shop.py").write_text(source)
    site.environment["TEST_STARTUP_CODE"] = PATIENT
    site.mq.create_queue("default", **TASK_QUEUE_SETTINGS)
    site.open("open")


def check_that_the_job_stays_queued(site, subject, *, prefetches=True):
    warm_up = [job("slow", name="open"), *(job("quick") for _ in range(40))]
    jobs = [*warm_up, job("slow", name="shut"), job("quick"), job(subject), job("quick")]
    *_, before, single, after = site.mq.enqueue_batch(jobs)
    site.until("began", "shut")
    eventually(lambda: site.mq.get_job(before.id).state == ("running" if prefetches else "queued"))
    assert [site.mq.get_job(each.id).state for each in (single, after)] == ["queued"] * 2
    site.open("shut")
    assert site.finished(after.id).state == "completed"


@everywhere
@pytest.mark.parametrize(
    ("subject", "flags"), [("once", []), ("former", ["--in-process"]), ("undeclared", [])]
)
def test_prefetching_stops_before_a_job_that_may_have_one_attempt(site, subject, flags):
    prepare(site)
    site.start(*flags, app="shop:app")
    check_that_the_job_stays_queued(site, subject)
    assert site.names("began").count("once") == (subject != "undeclared")


def test_a_task_that_loses_its_retries_in_a_deploy_is_no_longer_prefetched(site):
    prepare(site, SHOP.replace(", retries=0", ""))
    site.start(app="shop:app")
    site.finished(site.mq.enqueue_batch([job("once")])[0].id)
    prepare(site)
    psutil.Process(site.until("began", "once")).kill()
    eventually(lambda: "declares other queues or options" in site.log)
    check_that_the_job_stays_queued(site, "once")
