"""As process 1 of a container, the supervisor reaps what jobs leave behind."""

import shutil
import subprocess

import psutil
import pytest

from support.patience import eventually

CONTAINER = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]
SHOP = """
import os, subprocess, mqlite
app = mqlite.App(retries=0)

@app.task(name="leave")
def leave() -> None:
    subprocess.run("true & true &", shell=True, check=True)

@app.task(name="die")
def die() -> None:
    os._exit(7)
"""


def test_orphans_are_reaped_and_a_childs_exit_code_is_kept(site):
    if not shutil.which("unshare") or subprocess.call([*CONTAINER, "true"]):
        pytest.skip("this system gives no process namespace")
    (site.folder / "shop.py").write_text(SHOP)
    site.mq.create_queue("default")
    container = site.start(app="shop:app", within=CONTAINER)
    site.mq.enqueue("default", json={}, subject="die", id="die")
    assert "exited with code 7" in site.finished("die").error
    site.mq.enqueue("default", json={}, subject="leave", id="leave")
    assert site.finished("leave").state == "completed"
    supervisor_and_child = 2
    family = psutil.Process(container.pid).children
    eventually(lambda: len(family(recursive=True)) == supervisor_and_child)
