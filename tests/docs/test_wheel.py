"""What a user gets by installing mqlite into an environment of its own."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import mqlite
from broker.support import TOKEN, Api
from support.environment import ORIGINAL

from . import pages
from .installing import install, shared_wheel


def test_the_programs_run_where_only_the_wheel_is_installed(tmp_path, tmp_path_factory):
    python = install(f"mqlite @ {shared_wheel(tmp_path_factory)}", tmp_path / "clean")
    work = (
        "from mqlite import testing\nwith mqlite.open('jobs.db') as mq: testing.work(mq, workers)"
    )
    program = "".join(pages.programs("README.md")) + work
    ran = subprocess.run(
        [python, "-I", "-c", program], cwd=tmp_path, check=True, capture_output=True, text=True
    )
    assert ran.stdout == "hello\n499.90\n"
    console = "from mqlite.broker.console import responses_by_path as pages; assert '/ui/' in pages() and len(pages()) > 9"
    subprocess.run([python, "-I", "-c", console], check=True)


def test_the_wheel_has_the_manual_as_it_is_also_if_built_from_the_sdist(tmp_path):
    clone = tmp_path / "clone"
    for name in ("src", "docs"):
        shutil.copytree(pages.ROOT / name, clone / name, ignore=shutil.ignore_patterns("*.pyc"))
    for name in ("pyproject.toml", "README.md", "CHANGELOG.md", "LICENSE"):
        shutil.copy(pages.ROOT / name, clone)
    manual = [*clone.glob("docs/**/*.md"), clone / "docs/schema.sql", clone / "CHANGELOG.md"]
    expected = {
        f"mqlite/{each.relative_to(clone).as_posix()}": each.read_bytes() for each in manual
    }
    (clone / "docs/_build").mkdir()
    (clone / "docs/_build/stray.md").touch()
    # A build that entered `.cache` would follow Wine's link to the root, and come back to the source.
    shutil.copy(pages.ROOT / ".gitignore", clone)
    (clone / ".cache").mkdir()
    (clone / ".cache/drive").symlink_to(clone / "src")
    builder = install("build", tmp_path / "builder")
    # Without `--wheel`, `build` makes the wheel from the source archive.
    for folder, options in {"direct": ["--wheel"], "from-sdist": []}.items():
        command = [builder, "-m", "build", "--outdir", tmp_path / folder, *options, clone]
        subprocess.run(command, check=True, env=ORIGINAL, capture_output=True)
        with zipfile.ZipFile(*(tmp_path / folder).glob("*.whl")) as wheel:
            names = [each for each in wheel.namelist() if re.search(r"docs/|\.md$", each)]
            assert {name: wheel.read(name) for name in names} == expected
            assert "mqlite/__init__.py" in wheel.namelist()


@pytest.mark.skipif(sys.platform == "win32", reason="the commands are for a Unix shell")
def test_the_steps_without_re2_give_a_broker_and_its_console(tmp_path):
    section = pages.section("docs/platforms.md", "Installing without a compiler")
    commands = re.search(r"```bash\n(.*?)```", section, re.DOTALL)[1]
    python = Path(install("pip", tmp_path / "clean"))
    environment = ORIGINAL | {"PATH": f"{python.parent}{os.pathsep}{ORIGINAL['PATH']}"}
    subprocess.run(["sh", "-ec", commands], cwd=pages.ROOT, env=environment, check=True)
    assert subprocess.call([python, "-I", "-c", "import re2"], stderr=subprocess.DEVNULL) == 1

    (tmp_path / "mqlite.yaml").write_text(f"http:\n  tokens: {TOKEN}\nsqlite:\n  db_name: mq.db\n")
    serve = [python.with_name("mqlite"), "serve", "--addr=127.0.0.1:0", "--config=mqlite.yaml"]
    with subprocess.Popen(serve, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as broker:
        try:
            for line in broker.stderr:
                assert "warn" not in line.lower()
                if line.startswith("ready: "):
                    break
            url = line.split()[1]
            assert b"<!doctype html>" in Api(url).request("GET", "/ui/").raw.lower()
            with mqlite.connect(url, token=TOKEN) as mq:
                mq.subscribe("orders", "large", expr="body_json.total > 100")
                mq.publish("orders", json={"total": 500})
                assert len(mq.receive("large")) == 1
                with pytest.raises(mqlite.InvalidArgument, match=r"mqlite\[regex]"):
                    mq.subscribe("orders", "new", expr='subject matches "new$"')
        finally:
            broker.terminate()
            broker.communicate()


MOUNTED = """
import socket, threading, uvicorn, mqlite
with mqlite.open(":memory:") as mq, socket.create_server(("127.0.0.1", 0)) as listener:
    server = uvicorn.Server(uvicorn.Config(mqlite.asgi(mq, tokens=["t"]), log_level="warning"))
    thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
    thread.start()
    with mqlite.connect(f"http://127.0.0.1:{listener.getsockname()[1]}", token="t") as client:
        client.create_queue("q")
        threading.Timer(0.1, mq.send, ("q", b"x" * 500_000)).start()
        [message] = client.receive("q", wait="20s")
        message.complete()
        print(len(message.body), client.stats("q").total)
    server.should_exit = True
    thread.join()
"""


@pytest.mark.parametrize("version", ["lowest", "newest"])
def test_the_extra_broker_has_a_uvicorn_that_runs_the_asgi_application(
    tmp_path, tmp_path_factory, version
):
    lowest = re.search(r'"uvicorn>=([\d.]+)', pages.text("pyproject.toml"))[1]
    pins = [f"uvicorn=={lowest}"] if version == "lowest" else []
    python = install(f"mqlite[broker] @ {shared_wheel(tmp_path_factory)}", tmp_path / "env", *pins)
    ran = subprocess.run([python, "-I", "-c", MOUNTED], capture_output=True, text=True)
    assert (ran.stdout, ran.stderr) == ("500000 0\n", "")
