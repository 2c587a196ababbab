"""A real worker names the cause of a first mistake once, however many processes it has."""

import subprocess
import sys

import pytest

from support.patience import PATIENCE_S, eventually

SHOP = """\
import asyncio, mqlite
from application import gate, note
app = mqlite.App(retries=0, concurrency=3)

async def hold():
    gate("loop")

@app.task(name="blocks")
async def blocks():
    note("began", "blocks")
    await hold()

@app.task(name="nested")
async def nested():
    note("began", "nested")
    await asyncio.gather(hold())

@app.task(name="quick")
async def quick():
    pass

@app.task(name="fails")
def fails():
    raise ValueError("no good")
"""
modes = pytest.mark.parametrize("flags", [(), ("--in-process",)], ids=["child", "in-process"])


def start(site, *flags):
    (site.folder / "shop.py").write_text(SHOP)
    site.mq.create_queue("default", max_counts="failures")
    return site.start(*flags, app="shop:app")


def enqueue(site, task, id_=""):
    return site.mq.enqueue("default", json={}, subject=task, id=id_ or task).id


@pytest.mark.parametrize(
    ("flags", "task", "culprit"),
    [((), "blocks", "task blocks"), (("--in-process",), "nested", "async code")],
)
def test_a_blocked_event_loop_is_reported_with_the_line(site, flags, task, culprit):
    worker = start(site, *flags)
    site.until("began", enqueue(site, task))
    enqueue(site, "quick")
    eventually(lambda: f"{culprit} blocks the event loop at application.py:" in site.log)
    site.open("loop")
    assert site.finished("quick").state == "completed"
    assert site.stop(worker) == 0
    assert site.log.count("in gate while other jobs wait; await an async call") == 1


@modes
def test_a_failure_and_a_changed_file_are_each_reported_once(site, flags):
    worker = start(site, *flags)
    site.finished(enqueue(site, "quick"))
    (site.folder / "shop.py").write_text(f"{SHOP}# edited\n")
    site.finished(enqueue(site, "fails"))
    site.finished(enqueue(site, "quick", "again"))
    assert site.stop(worker) == 0
    assert site.log.count("shop.py has changed") == 1
    [started, failed] = [line for line in site.log.splitlines() if "(job fails," in line]
    assert "INFO started message 2" in started
    assert "ERROR job failed: message 2" in failed
    assert site.log.count('raise ValueError("no good")') == 1


APP = "import mqlite\napp = mqlite.App('jobs.db')\napp.task(name='t')(lambda: 1)\n"
MAILS = """
@app.task(retries=1, backoff="1ms")
def mail():
    import smtplib
mail.enqueue()
"""
COMMAND = ("-P", "-c", "import sys, mqlite.cli; sys.exit(mqlite.cli.main())")
"""Like the installed command, this does not put the current directory first."""


def run_python(folder, files, *arguments):
    for name, source in files.items():
        (folder / name).write_text(source)
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=PATIENCE_S)


@pytest.mark.parametrize(
    ("name", "tasks", "arguments"),
    [
        ("queue", "", (*COMMAND, "worker", "queue:app")),
        ("queue", "from queue import app", (*COMMAND, "jobs", "list", "--app", "tasks")),
        ("email", f"import smtplib\n{APP}", (*COMMAND, "worker", "tasks", "--in-process")),
        ("queue", "", ("-m", "mqlite", "worker", "queue:app")),
        ("json", "", ("-m", "mqlite", "worker", "json:app")),
        ("signal", "", ("-m", "mqlite", "worker", "signal:app")),
        ("email", f"{APP}{MAILS}", (*COMMAND, "worker", "tasks", "--until-empty")),
        ("queue", "from queue import app", ("tasks.py",)),
        ("secrets", "", ("secrets.py",)),
    ],
)
def test_a_module_with_a_standard_name_is_named_once(tmp_path, name, tasks, arguments):
    ran = run_python(tmp_path, {f"{name}.py": APP, "tasks.py": tasks}, *arguments)
    assert ran.stderr.count(f"{name}.py has the name of Python's standard module") == 1, ran.stderr


@pytest.mark.parametrize("arguments", [("wave.py",), ("-m", "mqlite", "worker", "wave:app")])
def test_a_standard_name_that_does_no_harm_gets_no_hint(tmp_path, arguments):
    ran = run_python(tmp_path, {"wave.py": APP}, *arguments, "--until-empty")
    assert ran.returncode == 0
    assert "standard module" not in ran.stderr
