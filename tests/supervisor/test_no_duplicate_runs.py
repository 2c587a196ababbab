"""Neither a crash of PostgreSQL nor a sleeping machine starts a running job again."""

import sys

import pytest

import mqlite
from support import cluster, external
from support.patience import eventually

ONCE = """
import asyncio, mqlite
from application import gate, note
app = mqlite.App(retries=0, concurrency=4)

@app.task(name="plain")
def plain() -> None:
    note("began", "plain")
    gate("all")

@app.task(name="awaited")
async def awaited() -> None:
    note("began", "awaited")
    await asyncio.to_thread(gate, "all")
"""
SLEEPING_CLOCK = """
import os, time
real, slept = time.time_ns, os.path.join(os.path.dirname(__file__), "slept")
time.time_ns = lambda: real() + os.path.exists(slept) * 8 * 3600 * 10**9
"""


@pytest.fixture
def server():
    """It writes its log only when a commit waits for that."""
    external.require_slow("PostgreSQL")
    if cluster.programs() is None:
        external.missing("PostgreSQL")
    settings = {"wal_writer_delay": "10s", "bgwriter_lru_maxpages": "0", "autovacuum": "off"}
    with cluster.Cluster(fsync="off", **settings) as started:
        yield started


def test_a_crash_of_the_server_does_not_undo_the_claim_of_a_task_without_retries(site, server):
    (site.folder / "shop.py").write_text(ONCE)
    site.environment["MQLITE_DB"] = server.url
    site.start(app="shop:app")
    for name in ("plain", "awaited"):
        with mqlite.open(server.url) as mq:
            eventually(mq.list_workers)
            mq.enqueue("default", json={}, subject=name, id=name)
        site.until("began", name)
        server.restart("immediate")
    site.open("all")
    with mqlite.open(server.url) as mq:
        for name in ("plain", "awaited"):
            eventually(lambda name=name: mq.get_job(name, wait="1s").finished)
    assert site.names("began") == ["plain", "awaited"]
    site.close()


def test_running_jobs_keep_their_leases_while_the_machine_sleeps(site):
    (site.folder / "sleeping.py").write_text(SLEEPING_CLOCK)
    (site.folder / "shop.py").write_text("import sleeping\nfrom application import *")
    command = "import sleeping, sys, mqlite.cli; del sys.argv[1:4]; sys.exit(mqlite.cli.main())"
    site.mq.create_queue("q", lock_duration="5m")
    site.enqueue("wait", "a")
    site.start(app="shop:workers", within=[sys.executable, "-c", command], concurrency=2)
    site.until("began", "a")
    [before] = site.mq.peek("q")
    (site.folder / "slept").touch()
    hour_ms = 3_600_000
    eventually(lambda: site.mq.peek("q")[0].locked_until_ms > before.locked_until_ms + hour_ms)
    site.open("a")
    job = site.finished("a")
    assert (job.state, job.attempts, site.names("began")) == ("completed", 1, ["a"])
