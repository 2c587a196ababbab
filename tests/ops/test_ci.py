"""`.ci/run`, and the lock file of the development tools."""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from support.external import optional_program

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
VERSIONS = re.findall(r"Python :: (3\.\d+)", str(PROJECT["project"]["classifiers"]))
STAND_INS = {
    "make": 'echo "make $*"; case "$*" in *" check" | *" test") exit 2; esac',
    "python": '[ "$2" != venv ] || { mkdir -p "$3/bin" && cp "$0" "$3/bin"; }',
    "get_python.sh": 'echo "$PWD/tools/python"',
    "get_programs.sh": "",
}


@pytest.mark.parametrize("python", VERSIONS)
def test_the_lock_file_pins_every_tool_and_names_no_index(python):
    def applying(lines):
        environment = {"python_version": python, "python_full_version": f"{python}.0"}
        parsed = map(Requirement, lines)  # An option, such as an index, raises an error.
        return [each for each in parsed if not each.marker or each.marker.evaluate(environment)]

    text = (ROOT / "requirements-dev.lock").read_text()
    assert "://" not in text
    pins = applying(line for line in text.splitlines() if not line.startswith("#"))
    versions = {each.name: str(each.specifier).removeprefix("==") for each in pins}
    for group in (
        PROJECT["build-system"]["requires"],
        PROJECT["project"]["dependencies"],
        *PROJECT["project"]["optional-dependencies"].values(),
        *(group for name, group in PROJECT["dependency-groups"].items() if name != "bench"),
    ):
        for needed in applying(group):
            pinned = versions.get(canonicalize_name(needed.name))
            is_met = pinned and pinned in needed.specifier
            assert is_met, f"{needed} is not pinned; run `make lock`"


@pytest.mark.costly
@pytest.mark.parametrize(
    ("command", "last_stage", "lock"),
    [(".ci/run", "smoke", "requirements-dev.lock"), (".ci/run full", "coverage", "")],
)
def test_a_run_goes_on_after_a_failure_and_reports_each_stage(tmp_path, command, last_stage, lock):
    optional_program("flock")
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    for name in ("pyproject.toml", "requirements-dev.lock"):
        shutil.copy(ROOT / name, tmp_path)
    (tools := tmp_path / "tools").mkdir()
    for name, script in STAND_INS.items():
        (tools / name).write_text(f"#!/bin/sh\n{script}\n")
        (tools / name).chmod(0o755)
    variables = {"PATH": f"{tools}:{os.environ['PATH']}", "MQLITE_CI_CACHE": f"{tmp_path}/cache"}
    done = subprocess.run(
        ["bash", *command.split()], cwd=tmp_path, env=variables, capture_output=True, text=True
    )
    assert done.returncode == 1, done.stderr
    assert re.findall(r"stage (\w+) FAILED after \d+ s", done.stdout) == ["check", "fast"]
    assert re.search(rf"stage {last_stage} passed after \d+ s", done.stdout)
    assert done.stdout.endswith(f"to repeat what failed: {command} check fast\n")
    assert {*re.findall(r" LOCK=(\S*)", done.stdout)} == {lock}
