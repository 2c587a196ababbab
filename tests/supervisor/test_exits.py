"""Tasks that exit, services that stop all their processes, and bundled programs."""

import os
import subprocess
import sys

import psutil
import pytest

from support.patience import PATIENCE_S, eventually

SHOP = """
import subprocess, sys, time
from pathlib import Path
import mqlite

app = mqlite.App()
SLEEP = "import pathlib, time; pathlib.Path('started').touch(); time.sleep(60)"

@app.task(name="convert", retries=1, backoff=0)
def convert(ending):
    if mqlite.current_task().attempt == 1:
        raise OSError("the first attempt")
    if not Path("started").exists():
        try:
            subprocess.run([sys.executable, "-c", SLEEP], check=True)
        except subprocess.CalledProcessError as error:
            if ending == "wrapped":
                raise ValueError("no picture") from error
            if ending == "plain":
                raise
        raise ValueError("the task's own error")

@app.task(name="order")
def order():
    task = mqlite.current_task()
    task.step("charge", int)
    try:
        code = "" if Path("started").exists() else SLEEP
        task.step("print", subprocess.check_call, [sys.executable, "-c", code])
    except subprocess.CalledProcessError:
        task.step("refund", int)
        raise
    finally:
        task.step("clean up", int)

@app.task(name="leave", retries=1, backoff=0)
def leave():
    sys.exit(0)

@app.task(name="stay")
def stay(): ...

@app.task(name="refuse")
def refuse():
    mqlite.current_task().message.reject("Hopeless")
"""


@pytest.fixture(autouse=True)
def _(site):
    (site.folder / "shop.py").write_text(SHOP)
    site.mq.create_queue("default")


def enqueue(site, name, *args):
    code = f"import shop; shop.{name}.using(id={name!r}).enqueue(*{args!r})"
    subprocess.run(
        [sys.executable, "-c", code], cwd=site.folder, env=os.environ | site.environment, check=True
    )


def stop_service(worker):
    """Sends SIGTERM to all of a worker's processes, as systemd does by default."""
    for process in [main := psutil.Process(worker.pid), *main.children(recursive=True)]:
        process.terminate()
    worker.wait(PATIENCE_S)


@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGTERM")
@pytest.mark.parametrize("ending", ["plain", "wrapped", "own"])
def test_a_subprocess_that_dies_with_its_service_uses_no_attempt(site, ending):
    enqueue(site, "convert", ending)
    worker = site.start(app="shop:app")
    eventually((site.folder / "started").exists)
    stop_service(worker)
    assert site.start("--until-empty", app="shop:app").wait(PATIENCE_S) == 0
    assert site.finished("convert").state == ("failed" if ending == "own" else "completed")


@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGTERM")
def test_a_step_whose_subprocess_dies_with_its_service_gets_no_fallback(site):
    enqueue(site, "order")
    worker = site.start(app="shop:app")
    eventually((site.folder / "started").exists)
    stop_service(worker)
    assert site.start("--until-empty", app="shop:app").wait(PATIENCE_S) == 0
    assert site.finished("order").state == "completed"
    assert [each.name for each in site.mq.list_steps("order")] == ["charge", "print", "clean up"]


@pytest.mark.parametrize("flags", [[], ["--in-process", "--concurrency=2"]])
def test_sys_exit_in_a_thread_fails_only_the_attempt_and_the_last_is_one_error(site, flags):
    for name in "leave", "stay":
        enqueue(site, name)
    assert (
        site.start("--until-empty", "--concurrency=2", *flags, app="shop:app").wait(PATIENCE_S) == 0
    )
    left = site.finished("leave")
    assert (left.state, left.attempts, site.finished("stay").state) == ("failed", 2, "completed")
    assert site.log.count("ERROR") == site.log.count("ERROR job failed") == 1


def test_sys_exit_on_the_main_thread_is_no_successful_stop(site):
    (site.folder / "shop.py").write_text(SHOP.replace("def leave", "async def leave"))
    enqueue(site, "leave")
    assert site.start("--in-process", "--until-empty", app="shop:app").wait(PATIENCE_S) == 1


@pytest.mark.parametrize("flags", [[], ["--in-process"]])
def test_a_job_that_rejects_its_own_message_is_one_error(site, flags):
    enqueue(site, "refuse")
    assert site.start("--until-empty", *flags, app="shop:app").wait(PATIENCE_S) == 0
    assert site.log.count("ERROR") == site.log.count("ERROR job failed") == 1


@pytest.mark.parametrize("flags", [[], ["--reload"], ["--in-process", "--until-empty"]])
def test_a_bundled_program_starts_no_copy_of_itself(site, flags):
    program = (
        "import runpy, sys; sys.frozen = True; runpy.run_module('mqlite', run_name='__main__')"
    )
    command = [sys.executable, "-c", program, "worker", "shop:app", *flags]
    environment = os.environ | site.environment
    ran = subprocess.run(command, cwd=site.folder, env=environment, capture_output=True, text=True)
    is_refused = "--in-process" not in flags
    assert (ran.returncode, "--in-process" in ran.stderr) == (is_refused, is_refused)
