"""The wheel alone, in an environment of its own, runs the programs of the README."""

from __future__ import annotations

import subprocess
from pathlib import Path

from . import pages
from .installing import build_wheel, install


def test_the_programs_run_where_only_the_wheel_is_installed(tmp_path: Path) -> None:
    python = install(f"mqlite @ {build_wheel(tmp_path)}", tmp_path / "clean")
    program = "".join(pages.programs("README.md"))
    ran = subprocess.run(
        [python, "-I", "-c", program], cwd=tmp_path, check=True, capture_output=True, text=True
    )
    assert ran.stdout == '{"total":500}\n'
    console = "from mqlite.broker.console import responses_by_path as pages; assert '/ui/' in pages() and len(pages()) > 9"
    subprocess.run([python, "-I", "-c", console], check=True)
