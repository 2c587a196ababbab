"""Behavior that differs between systems. These tests also run on Windows, and simulate macOS."""

from __future__ import annotations

import enum
import os
import re
import shlex
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest

import mqlite
from mqlite.stores.sqlite.companion_files import CompanionFile
from support.external import free_port
from support.patience import PATIENCE_S, eventually

WINDOWS = sys.platform == "win32"


def environment(settings):
    return {name: value for name, value in os.environ.items() if "MQLITE_" not in name} | settings


def python(folder, *arguments, settings=None, **options):
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env=environment(settings or {}),
        stdin=subprocess.DEVNULL,
        **{"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | options,
        text=True,
        timeout=PATIENCE_S,
    )


SPELLINGS = {"plain": str, "file": "file:{}".format, "uri": Path.as_uri}
if WINDOWS:
    SPELLINGS["extended"] = lambda path: "\\\\?\\" + str(path)
    SPELLINGS["sqlalchemy"] = "sqlite:///{}".format


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_every_spelling_of_a_path_opens_the_same_file(tmp_path, spelling):
    path = tmp_path / "a b.db"
    with mqlite.open(path) as first, mqlite.open(SPELLINGS[spelling](path)) as second:
        first.create_queue("q")
        second.send("q", "x")
        assert first.stats("q").active == 1


def test_receiving_into_the_null_device_keeps_the_message(tmp_path):
    with mqlite.open(tmp_path / "mq.db") as mq:
        mq.create_queue("q")
        mq.send("q", "x")
        done = python(tmp_path, "-m", "mqlite", "receive", "q", stdout=subprocess.DEVNULL)
        assert (done.returncode, mq.stats("q").active) == (1, 1)


def test_a_lock_changes_between_exclusive_and_shared(tmp_path):
    with (
        CompanionFile(tmp_path / "a", "-state") as one,
        CompanionFile(tmp_path / "a", "-state") as other,
    ):
        assert one.try_lock()
        assert not other.try_lock(shared=True)
        assert one.try_lock(shared=True)
        assert not other.try_lock()
        assert other.try_lock(shared=True)
        one.unlock()
        assert other.try_lock()
        assert one.is_still_at_path


def test_an_outbox_send_does_not_keep_companion_files_from_being_removed(tmp_path):
    path = tmp_path / "mq.db"
    with mqlite.open(path) as mq, closing(sqlite3.connect(path)) as connection:
        mq.create_queue("q")
        mqlite.configure(connection)
        with connection:
            mqlite.outbox(connection).send("q", "x")
        assert [message.text for message in mq.receive("q", wait="20s")] == ["x"]
    assert not (tmp_path / "mq.db-state").exists()


@pytest.mark.slow
def test_a_supervised_child_runs_a_job(tmp_path):
    (tmp_path / "tasks.py").write_text("""
import os, mqlite
workers = mqlite.Workers()
@workers.worker("q")
def handle(message):
    workers.stop()
    return os.getpid()
""")
    with mqlite.open(tmp_path / "mq.db") as mq:
        mq.create_queue("q")
        job = mq.enqueue("q", "x")
        # Under --reload, multiprocessing has closed standard input.
        program = "import os, sys, mqlite.cli; print(os.getpid()); sys.__stdin__.close(); sys.exit(mqlite.cli.main())"
        done = python(tmp_path, "-c", program, "worker", "tasks:workers")
        assert done.returncode == 0, done.stderr
        assert mq.wait_job(job, timeout=PATIENCE_S) != int(done.stdout.split()[0])


def test_a_call_returns_while_the_file_is_busy_and_maintenance_is_due(tmp_path, monkeypatch):
    """On Windows, `signal.Signals` has a member that is no signal."""
    members = {each.name: each.value for each in signal.Signals} | {"CTRL_C_EVENT": 0}
    monkeypatch.setattr(signal, "Signals", enum.IntEnum("Signals", members))
    path = tmp_path / "mq.db"
    with mqlite.open(path) as mq, closing(sqlite3.connect(path)) as writer:
        mq.create_queue("q")
        job = mq.enqueue("q", "x", delay="100ms")
        writer.execute("BEGIN IMMEDIATE")
        time.sleep(0.1)  # An injected clock would turn the automatic maintenance off.
        assert mq.get_job(job.id).state in ("scheduled", "queued")


def run_shell_block(block, folder):
    """Runs a block of the README without a shell, and returns its output."""
    exported, printed = {}, ""
    with ExitStack() as background:
        for line in block.splitlines():
            words, settings = shlex.split(line, comments=True), dict(exported)
            is_export = words[0] == "export" and words.pop(0)
            while words and re.match(r"[A-Z_]+=", words[0]):
                (exported if is_export else settings).update([words.pop(0).split("=", 1)])
            match words:
                case [] | ["kill" | "unset", *_]:
                    pass
                case ["until", "mqlite", command, *_]:
                    check = partial(python, folder, "-m", "mqlite", command, settings=settings)
                    eventually(lambda check=check: check().returncode == 0)
                case ["mqlite", *arguments, "&"]:
                    process = subprocess.Popen(
                        [sys.executable, "-m", "mqlite", *arguments],
                        cwd=folder,
                        env=environment(settings),
                        stdin=subprocess.DEVNULL,
                    )
                    background.enter_context(process)
                    background.callback(process.kill)
                case [program, *arguments]:
                    start = {"python": [], "mqlite": ["-m", "mqlite"]}[program]
                    done = python(folder, *start, *arguments, settings=settings)
                    assert done.returncode == 0, done.stderr
                    printed += done.stdout
    return printed


@pytest.mark.slow
@pytest.mark.skipif(not WINDOWS, reason="tests/docs/test_readme.py runs them in a shell")
def test_the_programs_of_the_readme_run(tmp_path):
    text = (Path(__file__).parents[1] / "README.md").read_text("utf-8")
    port = free_port()
    text = text.replace("6754", str(port))
    printed = []
    queue, _make, _install, (_, curl), *blocks = re.findall(
        r"^```(\w*)[^\n]*\n(.*?)^```$", text, re.M | re.S
    )
    # The calls of curl need a shell, so the command line uses that block's broker instead.
    broker = f"""{curl.splitlines()[0]}
        export MQLITE_ENDPOINT=http://127.0.0.1:{port} MQLITE_TOKEN=mqk_demo
        until mqlite status
        mqlite jobs list"""
    for language, block in [queue, *blocks, ("bash", broker)]:
        if name := re.match(r"# (\w+\.py)\n", block):
            (tmp_path / name[1]).write_text(block)
        elif language == "python":
            printed.append(python(tmp_path, "-c", block, check=True).stdout)
        else:
            printed.append(run_shell_block(block, tmp_path))
    received, message, result, resumed, listed = printed
    assert received == "hello\n"
    assert re.sub(r" (history_from|since)=\S+", "", message).splitlines() == [
        "499.90",
        "review: completed=1",
        "ok: action=replay subscription=review replayed=1 until=now",
    ]
    assert result == "5\n"
    assert "payment 7, approved by Ada" in resumed
    assert re.search(r'^completed .* arguments=.*"x":2,"y":3', listed, re.MULTILINE)


@pytest.mark.slow
@pytest.mark.skipif(not WINDOWS, reason="tests/supervisor covers the other systems")
def test_a_worker_outlives_a_crash_and_a_timeout(tmp_path):
    (tmp_path / "tasks.py").write_text("""
import os, time, mqlite
app = mqlite.App("mq.db")
@app.task(retries=0, timeout=1)
def act(action: str) -> None:
    os._exit(7) if action == "crash" else time.sleep(600)
@app.task
def add(x: int, y: int) -> int:
    return x + y
""")
    program = """from tasks import *
act.using(id="crash").enqueue("crash")
act.using(id="hang").enqueue("hang")
add.using(id="add").enqueue(2, 3)"""
    python(tmp_path, "-c", program, check=True)
    with mqlite.open(tmp_path / "mq.db") as mq:
        done = python(tmp_path, "-m", "mqlite", "worker", "tasks:app", "--until-empty")
        states = [mq.get_job(name).state for name in ("crash", "hang", "add")]
    assert states == ["failed", "failed", "completed"], done.stderr


@pytest.mark.costly
def test_without_re2_only_regular_expressions_are_refused(tmp_path):
    program = """
import sys
sys.modules["re2"] = None
import mqlite
with mqlite.open(":memory:") as mq:
    print(mq.test_filter('body_text == "a"', "a").matched)
    print(mq.test_filter('body_text matches "a"').error)
"""
    matched, error, *_ = python(tmp_path, "-c", program).stdout.splitlines()
    assert matched == "True"
    assert "mqlite[regex]" in error


SYSTEMS = {
    "native": "",
    "without open file locks": "inode.sys = types.SimpleNamespace(platform='freebsd14')",
    # Translates XNU's commands and `struct flock`, and forbids the helper process.
    "macOS": """
inode.sys, inode.LockKeeper, linux = types.SimpleNamespace(platform="darwin"), None, fcntl.fcntl
def darwin(descriptor, command, lock):
    start, length, pid, kind, whence = struct.unpack("qqihh", lock)
    command = {90: fcntl.F_OFD_SETLK, 92: fcntl.F_OFD_GETLK}[command]
    found = linux(descriptor, command, struct.pack("hhqqi0q", kind, whence, start, length, pid))
    return struct.pack("qqihh", start, length, pid, struct.unpack_from("h", found)[0], whence)
fcntl.fcntl = darwin
""",
}
OWNER = """
import fcntl, os, sqlite3, struct, subprocess, sys, types, mqlite
from mqlite.stores.sqlite import inode
{system}
mq = mqlite.open("mq.db")
mq.create_queue("q")
mq.send("q", "before")
for suffix in "", "-wal", "-shm":
    open("mq.db" + suffix, "rb").close()  # drops the POSIX locks
read = "import sqlite3; c = sqlite3.connect('mq.db'); c.execute('SELECT * FROM sqlite_master').fetchall(); c.close()"
subprocess.run([sys.executable, "-c", read], check=True)
print(os.path.exists("mq.db-wal"), flush=True)
mq.send("q", "after")
{end}
"""


@pytest.mark.skipif(sys.platform != "linux", reason="simulates other systems with Linux's locks")
@pytest.mark.parametrize("end", ["os._exit(0)", "mq.close()"])
@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.costly
def test_losing_posix_locks_loses_no_message(tmp_path, system, end):
    done = python(tmp_path, "-c", OWNER.format(system=SYSTEMS[system], end=end))
    assert (done.stdout, done.returncode) == ("True\n", 0), done.stderr
    if end == "mq.close()":
        assert not (tmp_path / "mq.db-wal").exists()
    with mqlite.open(tmp_path / "mq.db") as mq:
        assert [message.text for message in mq.peek("q")] == ["before", "after"]


COLLECT_WITHOUT_POSIX = """
import builtins, sys, types, pytest
real_import, tests = builtins.__import__, sys.argv[1]
MISSING = {
    "os": "fork geteuid getuid killpg setsid mkfifo openpty WNOHANG statvfs chown",
    "signal": "SIGKILL SIGHUP SIGSTOP SIGCONT SIGALRM SIGUSR1 SIGUSR2 SIGQUIT SIGTSTP SIGPIPE SIGBUS setitimer",
    "socket": "AF_UNIX",
}

def import_as_on_windows(name, globals=None, *rest, **options):
    if not str((globals or {}).get("__file__")).startswith(tests):
        return real_import(name, globals, *rest, **options)
    if name in ("fcntl", "pty", "termios", "tty", "resource", "pwd", "grp", "uvloop"):
        raise ModuleNotFoundError(name)
    module = real_import(name, globals, *rest, **options)
    if name in MISSING:
        return types.SimpleNamespace(**{k: v for k, v in vars(module).items() if k not in MISSING[name].split()})
    return module

builtins.__import__ = import_as_on_windows
sys.exit(pytest.main([tests, "--collect-only", "-qqq", "--tb=short", "-p", "no:cacheprovider"]))
"""


@pytest.mark.slow
@pytest.mark.skipif(WINDOWS, reason="simulates Windows")
def test_all_tests_can_be_collected_without_the_names_that_windows_lacks():
    tests = Path(__file__).parent
    command = [sys.executable, "-c", COLLECT_WITHOUT_POSIX, tests]
    done = subprocess.run(command, cwd=tests.parent, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[done.stdout.find("ERRORS") :] + done.stderr
