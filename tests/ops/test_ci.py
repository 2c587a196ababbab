"""`.ci/run`, and the lock file of the development tools."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from docs import pages
from docs.installing import install
from support.environment import ORIGINAL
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


@pytest.mark.slow
def test_the_development_groups_hold_back_only_what_the_manual_explains(tmp_path):
    """Otherwise the tests would pass on versions that no user gets, whatever the lock file says."""
    uv = Path(install("uv", tmp_path / "env")).with_name("uv")

    def resolve(*options):
        command = [uv, "pip", "compile", "--quiet", "--no-header", "--no-annotate", "--all-extras"]
        command += ["--python", sys.executable, *options, "pyproject.toml"]
        return {*subprocess.check_output(command, cwd=ROOT, env=ORIGINAL, text=True).split()}

    for_users = resolve()
    assert any(each.startswith("uvicorn==") for each in for_users)
    for_tests = resolve(*(f"--group={name}" for name in PROJECT["dependency-groups"]))
    held_back = {each.partition("==")[0] for each in for_users - for_tests}
    explained = pages.section("docs/dependencies.md", "Versions that the tests hold back")
    assert held_back <= {*pages.quoted(explained)}


def test_no_group_has_a_lower_upper_bound_than_users_have():
    project = PROJECT["project"]
    run_time = [*chain(project["dependencies"], *project["optional-dependencies"].values())]
    for_users = {each.name: {*each.specifier} for each in map(Requirement, run_time)}
    for each in map(Requirement, chain(*PROJECT["dependency-groups"].values())):
        upper_bounds = {bound for bound in each.specifier if not bound.operator.startswith(">")}
        assert upper_bounds <= for_users.get(each.name, upper_bounds), each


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
