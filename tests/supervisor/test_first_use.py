"""What `mqlite worker` says about a newcomer's module."""

import subprocess
import sys

import pytest

from support.patience import PATIENCE_S, eventually

TASKS = """
import mqlite
app = mqlite.App("mq.db")

@app.task
def debugged():
    answer = 42
    breakpoint()
    return answer
"""


def run(site, *words, typed=""):
    command = [sys.executable, "-m", "mqlite", *words]
    return subprocess.run(
        command, cwd=site.folder, input=typed, capture_output=True, text=True, timeout=PATIENCE_S
    )


@pytest.mark.parametrize("timeout", [None, 0])
def test_a_wait_during_the_import_names_its_line(site, timeout):
    (site.folder / "tasks.py").write_text(f"{TASKS}debugged.enqueue().result({timeout})")
    site.start(app="tasks")
    eventually(lambda: 'under `if __name__ == "__main__":`' in site.log)
    assert site.log.count("tasks.py, line 10, which waits for this result") == 1


def test_a_breakpoint_names_in_process_once_and_stops_in_the_task(site, monkeypatch):
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    (site.folder / "tasks.py").write_text(f"{TASKS}debugged.enqueue(), debugged.enqueue()")
    ran = run(site, "worker", "tasks", "--until-empty", typed="p answer\nc\n" * 2)
    assert (ran.stderr.count("--in-process"), ran.stdout.count("(Pdb) 42")) == (1, 2)


@pytest.mark.parametrize(
    ("app", "ending"),
    [
        ("task", "did you mean 'tasks'?"),
        ("tasks.app", "did you mean 'tasks:app'?"),
        ("tasks:celery", "did you mean 'tasks:app'?"),
        ("tasks:debugged", "did you mean 'tasks:app'?"),
        ("elsewhere", "or run the command in its folder"),
        ("needy", "No module named 'task' (needy.py, line 1)"),
    ],
)
def test_a_mistyped_application_gets_a_suggestion(site, app, ending):
    (site.folder / "tasks.py").write_text(TASKS)
    (site.folder / "needy.py").write_text("import task")
    assert run(site, "worker", app, "--in-process").stderr.endswith(f"{ending}\n")
