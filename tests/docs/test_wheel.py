"""The wheel alone, in an environment of its own, runs the programs of the README."""

from __future__ import annotations

import subprocess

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
    assert ran.stdout == "hello\n{'total': 500}\n"
    console = "from mqlite.broker.console import responses_by_path as pages; assert '/ui/' in pages() and len(pages()) > 9"
    subprocess.run([python, "-I", "-c", console], check=True)
