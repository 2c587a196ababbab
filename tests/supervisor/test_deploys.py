"""Schedules follow the newest release that runs, whatever children others replace."""

import os
import shutil
import signal

import pytest

import mqlite
from support.patience import PATIENCE_S, eventually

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
        return site.start(app="shop:app")

    def schedules():
        return {each.name: each.cron for each in site.mq.list_schedules()}

    (site.folder / "shop.py").write_text(source)
    start("old")
    eventually(site.mq.list_workers)
    new = start("new")
    eventually(lambda: len(site.mq.list_workers()) == 2)
    os.kill(site.until("start", "old"), signal.SIGKILL)
    site.until("start", "old", 2)
    assert schedules() == {"changed": "0 0 2 1 *", **added}
    start("old")
    site.until("start", "old", 3)
    assert schedules() == {"changed": "0 0 2 1 *", **added}  # The new worker still runs.
    new.terminate()
    eventually(lambda: schedules() == {"changed": "0 0 1 1 *"})


def write_release(folder, name):
    folder.mkdir()
    (folder / "shop.py").write_text(
        f"import mqlite\nworkers = mqlite.Workers()\nworkers.worker('q')(lambda _: {name!r})"
    )


def next_release(site):
    return site.finished(site.mq.enqueue("q").id).result


@pytest.mark.parametrize("deploy", ["delete", "move aside", "switch a link", "rename"])
def test_children_start_in_the_folder_that_a_deploy_has_left(site, deploy):
    folder, other, link = (site.folder / name for name in ("app", "other", "current"))
    write_release(folder, "old")
    link.symlink_to(folder)
    site.mq.create_queue("q")
    site.environment["PYTHONDONTWRITEBYTECODE"] = "1"  # A child must not write during `rmtree`.
    shell = ["sh", "-c", 'cd current && export PWD && exec "$@"', "sh"]
    worker = site.start("--max-jobs-per-child=1", app="shop", within=shell)
    assert next_release(site) == "old"
    if deploy in ("rename", "move aside"):
        folder.rename(other)
    else:
        shutil.rmtree(folder.rename(site.folder / "trash"))
        for _ in range(2):  # These use up a child that has started already.
            site.mq.enqueue("q")
        eventually(lambda: f"{str(folder)!r} no longer exists" in site.log)
    if deploy == "switch a link":
        write_release(other, "new")
        link.unlink()
        link.symlink_to(other)
    elif deploy != "rename":
        write_release(folder, "new")
    next_release(site)
    assert next_release(site) == ("old" if deploy == "rename" else "new")
    assert site.stop(worker) == 0


def test_children_stay_with_a_database_that_was_moved_aside_with_its_folder(site):
    folder, other = site.folder / "app", site.folder / "other"
    write_release(folder, "old")
    site.environment["MQLITE_DB"] = "inside.db"
    with mqlite.open(folder / "inside.db") as mq:
        mq.create_queue("q")
        shell = ["sh", "-c", 'cd app && exec "$@"', "sh"]
        worker = site.start("--max-jobs-per-child=1", app="shop", within=shell)
        assert mq.wait_job(mq.enqueue("q"), timeout=PATIENCE_S) == "old"
    folder.rename(other)
    write_release(folder, "new")
    with mqlite.open(other / "inside.db") as mq:
        for _ in range(3):
            assert mq.wait_job(mq.enqueue("q"), timeout=PATIENCE_S) == "old"
    assert not (folder / "inside.db").exists()
    assert site.stop(worker) == 0
