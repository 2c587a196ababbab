"""Steps under `mqlite worker`: one slot, deploys, and workers that are killed at random.

`MQLITE_FLOWS=1000` sets the number of order flows among the kills, and `MQLITE_FLOWS_SEED` their seed.
"""

import os
import random
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from decimal import Decimal
from pathlib import Path

import psutil
import pytest

import mqlite
from mqlite.requests.activity import GetTimeline
from support import postgres
from support.patience import PATIENCE_S, eventually, lines
from tasks.flows import make_app, transaction
from tasks.test_worker import kill

pytestmark = pytest.mark.slow

FLOWS = int(os.environ.get("MQLITE_FLOWS", "20"))
SEED = int(os.environ.get("MQLITE_FLOWS_SEED", "1"))


class Shop:
    def __init__(self, kind, folder, stack):
        self.folder, self.stack = folder, stack
        self.database = postgres.fresh_schema() if kind == "postgres" else str(folder / "q.db")
        self.queue = self.database
        if kind == "http":
            mq = stack.enter_context(mqlite.open(self.database))
            self.queue = stack.enter_context(mq.serving(tokens="off"))
        self.app = make_app(self.queue)
        self.tasks = self.app.tasks
        stack.callback(self.app.close)

    def worker(self, *flags):
        env = {"FLOWS_QUEUE": self.queue, "FLOWS_DATABASE": self.database}
        process = subprocess.Popen(
            [
                sys.executable,
                "-m",
                "mqlite",
                "worker",
                "tasks.flows:app",
                "--log-level=error",
                "--processes=1",
                *flags,
            ],
            cwd=self.folder,
            env=os.environ | env | {"PYTHONPATH": str(Path(__file__).parents[1])},
            start_new_session=True,
        )
        self.stack.callback(process.wait)
        self.stack.callback(kill, process)
        return process

    def notes(self):
        return lines(self.folder / "notes")


@pytest.fixture
def shop(request, tmp_path):
    with ExitStack() as stack:
        yield Shop(request.param, tmp_path, stack)


@pytest.mark.parametrize("shop", ["file", "http"], indirect=True)
def test_a_worker_with_one_slot_runs_waiting_jobs_and_stops_a_loop_when_it_drains(shop):
    worker = shop.worker()
    jobs = [shop.tasks["waits"].enqueue(order) for order in range(2)]
    for order, job in reversed([*enumerate(jobs)]):
        eventually(lambda job=job: "wait" in [s.kind for s in shop.app.mq.list_steps(job.id)])
        job.signal("approved", "yes")
        assert job.result(PATIENCE_S) == [f"{order}/0", "yes", 1]
    with pytest.raises(mqlite.JobFailed, match=r"every worker slot .*gather"):
        shop.tasks["blocks"].enqueue().result(PATIENCE_S)

    loop = shop.tasks["loop"].enqueue()
    eventually(lambda: len(shop.notes()) > 5)
    worker.terminate()
    assert worker.wait(PATIENCE_S) == 0
    assert (loop.status().state, loop.status().attempts) == ("queued", 0)
    done = len(shop.notes())
    shop.worker()
    eventually(lambda: len(shop.notes()) > done)
    (shop.folder / "enough").touch()
    assert [*map(str, range(loop.result(PATIENCE_S)))] == shop.notes()[2:]


@pytest.mark.parametrize("shop", ["file", "http", "postgres"], indirect=True)
def test_values_keep_their_types_between_processes(shop):
    shop.worker()
    row = {10: Decimal("1.50"), 9: {"1.50", b"paid"}}
    assert shop.tasks["passes_on"].enqueue(row).result(PATIENCE_S) == [row, row, "plain"]


@pytest.mark.parametrize("shop", ["file"], indirect=True)
def test_the_times_of_steps_reach_the_supervisor_and_survive_a_crash(shop):
    shop.worker()
    for crashes in False, True:
        job = shop.tasks["converts"].enqueue(crashes)
        eventually(lambda job=job: job.status().finished)
        steps = shop.app.mq.do(GetTimeline(id=job.id)).attempts[0].steps
        unfinished = [(step.name, step.ran_ms is None) for step in steps]
        assert unfinished == [("download", False), ("convert", crashes)]


@pytest.mark.parametrize("shop", ["file", "postgres", "http"], indirect=True)
def test_a_strict_job_keeps_its_branch_after_a_kill_during_its_fallback(shop):
    shop.app.mq.create_queue("default", lock_duration="2s", max_delivery_count=10**6)
    worker, job = shop.worker(), shop.tasks["deliver"].enqueue(["hangs", "raises"])
    eventually(lambda: "refund" in lines(shop.folder / "calls"))
    kill(worker)

    # The next run does not reach the fallback, so only the database knows that it was called.
    (shop.folder / "broken").touch()
    shop.worker()
    with pytest.raises(mqlite.JobFailed, match=r"StepWouldRepeat.*'ship'.*'refund'"):
        job.result(PATIENCE_S)
    (shop.folder / "broken").unlink()
    job.retry()
    assert job.result(PATIENCE_S) == "refunded"
    assert lines(shop.folder / "calls") == ["ship"] + ["refund"] * 3


@pytest.mark.parametrize("shop", ["file", "postgres"], indirect=True)
def test_order_flows_end_correctly_while_workers_are_killed(shop):
    dice, mq = random.Random(SEED), shop.app.mq
    mq.create_queue("default", lock_duration="2s", max_delivery_count=10**6, max_counts="failures")
    with transaction(shop.database) as connection:
        connection.execute("CREATE TABLE effects (what TEXT)")
    jobs = shop.app.enqueue_batch(shop.tasks["fulfill"].job(order) for order in range(FLOWS))
    unsignaled = dice.sample(range(FLOWS), FLOWS)
    workers, kills = [shop.worker("--concurrency=3") for _ in range(2)], 0

    def approve(order):
        with transaction(shop.database) as connection:
            jobs[order].signal("approved", order, on=dice.choice((connection, None)))

    # A kill follows some progress, so a slow machine gets as many as a quick one.
    seen, give_up = 0, time.monotonic() + PATIENCE_S
    while mq.stats("default").total:
        assert time.monotonic() < give_up, "the flows make no progress"
        if len(notes := shop.notes()) > seen + 10 + FLOWS / 20:
            seen, give_up, kills = len(notes), time.monotonic() + PATIENCE_S, kills + 1
            time.sleep(dice.random() / 50)
            place = dice.randrange(2)
            family = psutil.Process(workers[place].pid).children()
            if dice.random() < 0.5:
                kill(workers[place])
                workers[place] = shop.worker("--concurrency=3")
            for child in family:
                with suppress(psutil.NoSuchProcess):
                    child.send_signal(signal.SIGKILL)
        elif unsignaled and len(unsignaled) > FLOWS - len(notes) / 3:
            approve(unsignaled.pop())
        else:
            time.sleep(0.01)

    stored = {}
    for what, order, payment in map(str.split, shop.notes()):
        if what == "stored":
            assert stored.setdefault(int(order), payment) == payment
        else:
            assert int(order) not in stored, "a stored step ran again"
    for order, job in enumerate(jobs):
        assert job.result(0) == [stored[order], [f"{order}/0", f"{order}/1"], order]
    with transaction(shop.database) as connection:
        effects = sorted(what for (what,) in connection.execute("SELECT what FROM effects"))
    expected = [f"book {order}" for order in range(FLOWS)]
    expected += [f"row {order} {row}" for order in range(FLOWS) for row in range(3)]
    assert effects == sorted(expected)
    assert sum(each.counts["completed"] for each in mq.task_stats()) == 3 * FLOWS
    assert (kills > 0, mq.examine()) == (True, [])
    print(f"{FLOWS} flows, {kills} kills")


@pytest.mark.parametrize("shop", ["file"], indirect=True)
def test_the_children_of_a_worker_share_one_warning(shop, capfd):
    worker = shop.worker("--log-level=warning", "--max-jobs-per-child=1")
    assert len({shop.tasks["warns"].enqueue().result(PATIENCE_S) for _ in range(2)}) == 2
    worker.terminate()
    worker.wait(PATIENCE_S)
    assert capfd.readouterr().err.count("pass type=") == 1
