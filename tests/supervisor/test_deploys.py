"""Schedules follow the worker that started last, whatever children others replace."""

import os
import signal

import pytest

from support.patience import eventually

TASKS = """
import os, mqlite
from application import note
app = mqlite.App()
new = os.environ["RELEASE"] == "new"

@app.task(name="changed", cron="0 0 2 1 *" if new else "0 0 1 1 *")
def changed() -> None: ...

@app.task(name="added", **(dict(cron="0 0 3 1 *") if new else {}))
def added() -> None: ...

app.prepare()
app.on_child_start(lambda: note("start", os.environ["RELEASE"]))
"""
FUNCTIONS = """
import os, mqlite
from application import note
app = mqlite.Workers()

@app.cron("0 0 2 1 *" if os.environ["RELEASE"] == "new" else "0 0 1 1 *")
def changed() -> None: ...

app.on_child_start(lambda: note("start", os.environ["RELEASE"]))
"""


@pytest.mark.parametrize(
    ("source", "added"), [(TASKS, {"added": "0 0 3 1 *"}), (FUNCTIONS, {})], ids=["app", "cron"]
)
def test_an_old_worker_leaves_new_schedules_alone_and_a_rollback_restores_its_own(
    site, source, added
):
    def start(release):
        site.environment["RELEASE"] = release
        site.start(app="shop:app")

    def schedules():
        return {each.name: each.cron for each in site.mq.list_schedules()}

    (site.folder / "shop.py").write_text(source)
    start("old")
    eventually(site.mq.list_workers)
    start("new")
    site.until("start", "new")
    os.kill(site.until("start", "old"), signal.SIGKILL)
    site.until("start", "old", 2)
    assert schedules() == {"changed": "0 0 2 1 *", **added}
    start("old")
    site.until("start", "old", 3)
    assert schedules() == {"changed": "0 0 1 1 *"}
