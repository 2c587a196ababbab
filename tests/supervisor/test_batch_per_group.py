"""A crash uses an attempt of only the first message of a group."""

import pytest

import mqlite
from supervisor.conftest import everywhere
from support.patience import eventually, lines

PROGRAM = """
import os, time, mqlite
workers = mqlite.Workers()

@workers.worker("q", batch=10, batch_per_group=10)
def handle(messages):
    is_first = not os.path.exists("seen")
    with open("seen", "a") as file:
        print(*(f"{each.text}{each.delivery_count}" for each in messages), file=file)
    if is_first:
        FAULT
"""


@everywhere
@pytest.mark.realtime
@pytest.mark.parametrize("victim", ["child", "supervisor"])
def test_those_behind_a_crash_keep_their_attempts(site, victim):
    fault = "os._exit(1)" if victim == "child" else "time.sleep(600)"
    (site.folder / "shop.py").write_text(PROGRAM.replace("FAULT", fault))
    site.mq.create_queue("q", lock_duration="3s")
    site.mq.send_batch("q", [mqlite.message(text, group_id="g") for text in "abc"])
    worker = site.start(app="shop:workers")
    if victim == "supervisor":
        eventually(lambda: lines(site.folder / "seen"))
        worker.kill()
        site.start(app="shop:workers")
    eventually(lambda: not site.mq.stats("q").total)
    assert lines(site.folder / "seen") == ["a1 b1 c1", "a2", "b1 c1"]
