"""Releases from 0.5.0 on run next to this version. Older ones are refused, except as clients."""

import asyncio
import os
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager

import pytest

import mqlite
from mqlite.cli import main
from mqlite.clock import SystemClock
from mqlite.types.activity import FEATURE_LEVEL, WorkerReport, name_workers_below
from released import test_additions
from released.test_additions import objects
from released.test_rollback import source_of
from support.patience import PATIENCE_S, eventually, lines

SHOP = """
import time, mqlite
app = mqlite.App()

@app.task(name="double")
def double(number: int) -> int:
    return 2 * mqlite.current_task().step("read", lambda: number)

if __name__ == "__main__":
    result = double.using(id="first", properties={"tenant": "a"}).enqueue(2).result(timeout=60)
    double.using(id="later", delay="1h", properties={"tenant": "a"}).enqueue(3)
    while not app.mq.list_workers():
        time.sleep(0.05)
    print(result, app.mq.list_workers()[0].id, file=open("ready", "w"), flush=True)
    app.close()
"""


url = test_additions.url


def start(release, folder, variables, *arguments, **streams):
    (folder / "shop.py").write_text(SHOP)
    environment = os.environ | variables | {"PYTHONPATH": str(source_of(release))}
    return subprocess.Popen([sys.executable, *arguments], cwd=folder, env=environment, **streams)


@contextmanager
def running_worker(release, folder, **variables):
    """Provides the process and id of a worker that has run a job of its own release's producer."""
    with ExitStack() as stack:
        if "MQLITE_DB" in variables:
            migration = start(release, folder, variables, "-m", "mqlite", "migrate")
            assert migration.wait(PATIENCE_S) == 0
        command = ("-m", "mqlite", "worker", "shop:app", "--in-process")
        worker = stack.enter_context(start(release, folder, variables, *command))
        stack.callback(worker.kill)
        assert start(release, folder, variables, "shop.py").wait(2 * PATIENCE_S) == 0
        result, worker_id = lines(folder / "ready")[0].split()
        assert result == "4"
        yield worker, worker_id


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.4.0", pytest.param("0.3.0", marks=pytest.mark.repeat)])
def test_the_migration_waits_for_an_older_worker_and_then_excludes_it(
    release, url, tmp_path, capsys
):
    with running_worker(release, tmp_path, MQLITE_DB=url) as (worker, worker_id):
        before = objects(url)
        with pytest.raises(mqlite.DatabaseLocked, match=rf"'{worker_id}' \(mqlite {release}\)"):
            mqlite.open(url)
        assert main(["migrate", "--db", url]) == 1
        assert worker_id in capsys.readouterr().err
        assert main(["jobs", "list", "--db", url]) == 0
        assert objects(url) == before
        worker.terminate()
        assert worker.wait(PATIENCE_S) == 0

    with mqlite.open(url) as mq:
        states = {job.id: job.state for job in mq.list_jobs()}
        assert states == {"first": "completed", "later": "scheduled"}
        found = {job.id for job in mq.find_jobs(properties={"tenant": "a"}).jobs}
        # Version 0.3.0 deleted a job's properties when it completed the job.
        assert found == ({"later"} if release == "0.3.0" else {"first", "later"})
    if release == "0.3.0":  # It predates the table that records the oldest allowed version.
        return
    command = ("-m", "mqlite", "status", "--db", url)
    with start(release, tmp_path, {}, *command, stderr=subprocess.PIPE, text=True) as old:
        assert "needs mqlite 0.5.0 or later" in old.stderr.read()


@pytest.mark.slow
@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
def test_a_killed_worker_blocks_no_migration_for_long(url, tmp_path):
    with running_worker("0.4.0", tmp_path, MQLITE_DB=url):
        pass
    # A file shows whether a process has it open. On a server, the heartbeat must expire.
    now = SystemClock().now() + (30_000 if url.startswith("postgresql") else 0)
    with mqlite.open(url, clock=mqlite.ManualClock(now)) as mq:
        assert mq.get_job("first").result == 4


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.4.0", pytest.param("0.3.0", marks=pytest.mark.repeat)])
def test_an_older_worker_and_producer_use_this_broker(release, tmp_path):
    with (
        mqlite.open(tmp_path / "mq.db") as mq,
        mq.serving(tokens=["mqk_x"]) as url,
        running_worker(release, tmp_path, MQLITE_ENDPOINT=url, MQLITE_TOKEN="mqk_x"),
    ):
        assert mq.get_job("first").properties == {"tenant": "a"}
        mqlite.open(tmp_path / "mq.db").close()


@pytest.mark.slow
def test_a_worker_of_0_5_stays_and_is_named_for_a_new_feature(tmp_path):
    path = str(tmp_path / "mq.db")
    with (
        running_worker("0.5.0", tmp_path, MQLITE_DB=path) as (_, worker_id),
        mqlite.open(path) as mq,
        ExitStack() as stack,
    ):
        command = [sys.executable, "-m", "mqlite", "worker", "shop:app", "--in-process"]
        environment = os.environ | {"MQLITE_DB": path}
        new = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=environment))
        stack.callback(new.kill)
        eventually(lambda: len(mq.list_workers()) == 2)
        named = name_workers_below(FEATURE_LEVEL, mq.list_workers())
        assert named == f"'{worker_id}' (mqlite 0.5.0)"


def test_a_program_with_heartbeats_of_its_own_is_not_named():
    workers = [WorkerReport(id="plain"), WorkerReport(id="versioned", version="2.0")]
    assert name_workers_below(FEATURE_LEVEL, workers) == ""


@pytest.mark.slow
def test_a_broker_that_cannot_compare_properties_accepts_unique_jobs(tmp_path):
    (tmp_path / "serve.py").write_text(
        "import mqlite, sys\n"
        "with mqlite.open('q.db') as mq, mq.serving(tokens=['mqk_admin']) as url:\n"
        "    print(url, flush=True), sys.stdin.read()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with start("0.7.0", tmp_path, {}, "serve.py", **pipes) as broker:
        address = broker.stdout.readline().strip()
        with closing(mqlite.App(address, token="mqk_admin", inherit_properties=["tenant"])) as app:
            rebuild = app.task(lambda: None, name="rebuild", unique=True)
            assert rebuild.enqueue().id == asyncio.run(rebuild.aenqueue()).id
