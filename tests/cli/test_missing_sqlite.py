"""A Python that was built without SQLite opens no database, but can use a broker."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import mqlite
from support.patience import PATIENCE_S

pytestmark = pytest.mark.slow

Process = Callable[..., subprocess.CompletedProcess[str]]
EXPLANATION = "this Python has no working sqlite3 module"
TASKS = """
import mqlite
app = mqlite.App()

@app.task(name="add")
def add(a: int, b: int) -> int:
    return a + b
"""


@pytest.fixture(autouse=True)
def without_sqlite(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every new Python process lacks the compiled part of `sqlite3`."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text("import sys; sys.modules['_sqlite3'] = None")
    (tmp_path / "tasks.py").write_text(TASKS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "words",
    [
        "create-queue q",
        "serve --addr 127.0.0.1:0",
        "worker tasks",
        "worker tasks --in-process",
        "doctor --db postgresql://127.0.0.1:1/db",
        "list --db http://127.0.0.1:1",
    ],
)
def test_a_command_explains_it_in_one_line(process: Process, words: str) -> None:
    result = process(*words.split())
    assert result.returncode == 1
    [line] = result.stderr.splitlines()
    assert EXPLANATION in line


@pytest.mark.parametrize("database", ["mq.db", "postgresql://127.0.0.1:1/db", "http://127.0.0.1:1"])
def test_a_program_gets_the_explanation_as_an_import_error(database: str) -> None:
    command = [sys.executable, "-c", f"import mqlite; mqlite.open({database!r})"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
    assert result.stderr.splitlines()[-1].startswith(f"ModuleNotFoundError: {EXPLANATION}")


def test_a_brokers_worker_runs(
    process: Process, mq: mqlite.Embedded, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mq.serving(tokens="off") as url:
        monkeypatch.delenv("MQLITE_DB")
        monkeypatch.setenv("MQLITE_ENDPOINT", url)
        enqueue = [sys.executable, "-c", "import tasks; tasks.add.enqueue(1, 2)"]
        subprocess.run(enqueue, check=True, timeout=PATIENCE_S)
        result = process("worker", "tasks", "--until-empty")
    assert result.returncode == 0, result.stderr
    assert [job.state for job in mq.list_jobs()] == ["completed"]
