"""The README's blocks run as written, in order, in an empty folder, on an installed mqlite."""

from __future__ import annotations

import os
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import psutil
import pytest

from support.external import free_port
from support.patience import PATIENCE_S

from . import pages
from .installing import install, shared_wheel


def run(command, folder, python):
    environment = {name: value for name, value in os.environ.items() if "MQLITE_" not in name}
    folders = [folder.parent / "wrapper", Path(python).parent, environment["PATH"]]
    environment["PATH"] = os.pathsep.join(map(str, folders))
    with open(folder.parent / "output", "w+") as output:
        process = psutil.Popen(
            command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=output
        )
        try:
            assert process.wait(3 * PATIENCE_S) == 0, command
        finally:
            with suppress(psutil.NoSuchProcess):
                for each in [*process.children(recursive=True), process]:
                    each.kill()
        output.seek(0)
        return output.read()


def record_stderr(folder, python):
    """Makes each `mqlite COMMAND` append its standard error to the file COMMAND in the folder."""
    folder.mkdir()
    real = Path(python).with_name("mqlite")
    (folder / "mqlite").write_text(f'#!/bin/sh\nexec "{real}" "$@" 2>> "{folder}/$1"\n')
    (folder / "mqlite").chmod(0o755)


@pytest.fixture(params=["wheel", pytest.param("git", marks=pytest.mark.repeat)])
def python(request, tmp_path, tmp_path_factory):
    """A new environment with nothing but mqlite, and the versions that a user gets
    today. From git it is the last commit."""
    if request.param == "wheel":
        source = shared_wheel(tmp_path_factory)
    else:
        source = pages.ROOT.as_uri().replace("file://", "git+file://localhost")
        if not shutil.which("git") or subprocess.call(["git", "ls-remote", source[4:], "HEAD"]):
            pytest.skip("not a git checkout")
    return install(f"mqlite @ {source}", tmp_path / "clean")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="the commands are for a Unix shell")
def test_every_block_runs(python, tmp_path):
    folder = tmp_path / "empty"
    folder.mkdir()
    record_stderr(tmp_path / "wrapper", python)
    text = pages.text("README.md").replace("6754", str(free_port()))
    queue, make, setup, *blocks = re.findall(
        r"^```(\w*)[^\n]*\n(.*?)^```$", text, re.MULTILINE | re.DOTALL
    )
    assert make[1].startswith("make serve")
    assert "pip install . " in setup[1]
    printed = []
    for language, block in [queue, *blocks]:
        if name := re.match(r"# (\w+\.py)\n", block):
            (folder / name[1]).write_text(block)
        else:
            script = folder / "block"  # A command line would show the broker's token.
            script.write_text(block)
            program = {"python": [python], "bash": ["bash", "-eu"]}[language]
            printed.append(run([*program, script], folder, python))
    received, over_http, message, result, resumed = printed
    assert received == "hello\n"
    assert over_http.split()[-1] == '{"seq_numbers":[2]}'
    assert "payment 7, approved by Ada" in resumed
    assert re.sub(r" (history_from|since)=\S+", "", message).splitlines() == [
        "499.90",
        "review: completed=1",
        "ok: action=replay subscription=review replayed=1 until=now",
    ]
    assert result.startswith("5\n")
    with closing(sqlite3.connect(folder / "jobs.db")) as db:
        assert db.execute("SELECT count(*) FROM sums").fetchone() == (1,)
    for command, sign_of_life in {"serve": "ready: ", "worker": "working on "}.items():
        log = (tmp_path / "wrapper" / command).read_text()
        assert sign_of_life in log
        assert not re.search("warn|error", log, re.IGNORECASE), log
    assert "warning" in (tmp_path / "wrapper/replay").read_text()
    manual = re.search(r"\S+\.md", run([python, "-m", "mqlite", "--help"], folder, python))[0]
    assert Path(manual).is_relative_to(tmp_path / "clean")
    assert Path(manual).read_text().startswith("# mqlite")
    events = ["-m", "mqlite", "jobs", "events", "order-7", "--app", "orders:app"]
    assert (
        sum("charged" in line for line in run([python, *events], folder, python).splitlines()) == 1
    )
