"""Version 0.4.0 next to a limit with shares that counts starts."""

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

import mqlite
from mqlite import testing
from released import history
from support import postgres
from support.patience import eventually

OLD_CLIENT = """
import os, sys, mqlite
with mqlite.connect(sys.argv[1], token=os.environ["TOKEN"]) as client:
    print(client.list_schedules()[0].job.limit.rate, client.list_limits()[0].rate)
"""
OLD_PROGRAM = """
import sys, mqlite
from mqlite import testing
with mqlite.open(sys.argv[1], clock=mqlite.ManualClock(int(sys.argv[2]))) as mq:
    assert mq.receive("q") == []
    mq.cancel_job("a5"), mq.update_job("b5", priority=1), mq.run_schedule("s")
    mq.enqueue("q", limit=mqlite.limit("k", rate=2, per="1s"))
    for _ in range(2):
        testing.later(mq, "1s")
        print(len([message.complete() for message in mq.receive("q", max_messages=9)]))
    assert mq.examine() == []
"""


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file", "postgres"])
def test_the_limit_holds_and_no_job_is_stranded(tmp_path, store):
    location = postgres.fresh_schema() if store == "postgres" else tmp_path / "mq.db"
    old = os.environ | {
        "PYTHONPATH": str(history.export("0.4.0", tmp_path / "old") / "src"),
        "TOKEN": "mqk_x",
    }

    def call(share, **options):
        limit = mqlite.limit("k", rate=2, per="1s", share=share, count="starts")
        return mqlite.job("q", limit=limit, **options)

    def run_old(*arguments):
        return subprocess.check_output([sys.executable, "-c", *arguments], env=old).split()

    def run_all():
        return len([message.complete() for message in mq.receive("q", max_messages=9)])

    clock = mqlite.ManualClock()
    with mqlite.open(location, clock=clock) as mq:
        mq.create_queue("q")
        mq.create_schedule("s", cron="0 0 29 2 *", job=call("c"))
        mq.enqueue_batch(call(share, id=f"{share}{n}") for share in "ab" for n in range(6))
        assert run_all() == 2
        with mq.serving(tokens=["mqk_x"]) as url:
            assert run_old(OLD_CLIENT, url) == [b"2", b"2"]
    assert run_old(OLD_PROGRAM, location, str(clock.now())) == [b"2", b"2"]
    with mqlite.open(location, clock=mqlite.ManualClock(clock.now() + 2000)) as mq:
        counts = []
        for _ in range(5):
            counts.append(run_all())
            testing.later(mq, "1s")
        assert counts == [0, 2, 2, 2, 1]
        assert all(job.finished for job in mq.list_jobs())
        assert mq.examine() == []


@pytest.mark.slow
def test_an_old_worker_is_named(tmp_path):
    (tmp_path / "shop.py").write_text("import mqlite\napp = mqlite.App('mq.db', queues=['idle'])")
    old = os.environ | {"PYTHONPATH": str(history.export("0.4.0", tmp_path / "old") / "src")}
    command = [sys.executable, "-m", "mqlite", "worker", "shop:app", "--in-process"]
    with mqlite.open(tmp_path / "mq.db") as mq, ExitStack() as stack:
        workers = []
        for environment in old, None:
            workers.append(
                stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=environment))
            )
            stack.callback(workers[-1].kill)
        eventually(lambda: len(mq.list_workers()) == 2)
        [name] = [each.id for each in mq.list_workers() if each.pid == workers[0].pid]
        app = mqlite.App(mq)
        task = app.task(lambda: None, name="plain", limit=mqlite.limit("k", rate=1))
        task.enqueue()
        shared = task.using(limit=mqlite.limit("k", rate=1, share="a"))
        starts = task.using(limit=mqlite.limit("k", rate=1, count="starts"))
        for option, use in {
            "share": shared.enqueue,
            "'starts'": lambda: mq.create_schedule("s", cron="@daily", job=starts.job()),
            "on_cancel": lambda: app.enqueue_batch(mqlite.chain(task.job(), on_cancel=task.job())),
        }.items():
            with pytest.warns(UserWarning, match=f"{option}: '{name}'; upgrade"):
                use()
