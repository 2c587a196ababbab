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
    "make": """echo "make $*"; for last; do :; done
        case " $EDITS " in *" $last "*) touch edited.py; esac
        case " $STOPS " in *" $last "*) kill -INT $PPID; esac
        case " $FAILS " in *" $last "*) exit 2; esac""",
    "python": '[ "$2" != venv ] || { mkdir -p "$3/bin" && cp "$0" "$3/bin"; }',
    "get_python.sh": 'echo "$PWD/tools/python"',
    "get_programs.sh": "",
}
COMMIT = "git add --all && git -c user.name=test -c user.email= commit --message=test"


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


@pytest.fixture
def run_ci(tmp_path):
    """Runs `.ci/run` in a checkout whose `make` only prints its arguments, and fails in some stages."""
    optional_program("flock")
    optional_program("git")
    (tools := tmp_path / "clone" / "tools").mkdir(parents=True)
    clone = tools.parent
    shutil.copytree(ROOT / ".ci", clone / ".ci")
    for name in ("pyproject.toml", "requirements-dev.lock", ".gitignore"):
        shutil.copy(ROOT / name, clone)
    for name, script in STAND_INS.items():
        (tools / name).write_text(f"#!/bin/sh\n{script}\n")
        (tools / name).chmod(0o755)
    variables = {"PATH": f"{tools}:{os.environ['PATH']}", "MQLITE_CI_CACHE": f"{tmp_path}/cache"}

    def run(command, **more):
        options = {"cwd": clone, "env": variables | more, "capture_output": True, "text": True}
        return subprocess.run(command, shell=True, **options)

    run(f"git init && {COMMIT}").check_returncode()
    return run


def stages(done, outcome):
    return re.findall(rf"^stage (\w+) {outcome}", done.stdout, re.MULTILINE)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("command", "last_stage", "lock"),
    [(".ci/run", "smoke", "requirements-dev.lock"), (".ci/run full", "django6", "")],
)
def test_a_run_goes_on_after_a_failure_and_reports_each_stage(run_ci, command, last_stage, lock):
    done = run_ci(command, FAILS="check test")
    assert done.returncode == 1, done.stderr
    assert stages(done, "FAILED after") == ["check", "fast"]
    assert stages(done, "passed after")[-1] == last_stage
    assert done.stdout.endswith(f"to repeat what failed: {command} check fast\n")
    assert {*re.findall(r" LOCK=(\S*)", done.stdout)} == {lock}


@pytest.mark.costly
def test_a_full_run_continues_where_it_has_stopped(run_ci):
    stopped = run_ci(".ci/run full", FAILS="test", STOPS="SLOW=tests/console")
    assert stopped.returncode == 130
    continued = run_ci(".ci/run full")
    assert continued.returncode == 0, continued.stderr
    assert stages(continued, "passed in an earlier run") == stages(stopped, "passed after")[1:]
    assert stages(continued, "passed after")[:3] == ["setup", "fast", "console"]
    assert stages(run_ci(".ci/run full"), "passed after") == ["setup"]


@pytest.mark.costly
@pytest.mark.parametrize("change", ["echo >> tools/make", "touch new.py", "rm tools/make.txt"])
def test_a_full_run_starts_again_when_a_file_has_changed(run_ci, change):
    run_ci(f"touch tools/make.txt && {COMMIT} && .ci/run full check").check_returncode()
    assert stages(run_ci(f"{change} && .ci/run full"), "passed in") == []
    assert stages(run_ci(f"{COMMIT} && .ci/run full"), "passed after") == ["setup"]


@pytest.mark.costly
def test_a_stage_does_not_count_if_a_file_changes_meanwhile(run_ci):
    run_ci(".ci/run full fast", EDITS="test").check_returncode()
    assert stages(run_ci("rm edited.py && .ci/run full"), "passed in") == []


@pytest.mark.costly
def test_a_named_stage_always_runs_and_its_last_outcome_counts(run_ci):
    run_ci(".ci/run full").check_returncode()
    assert stages(run_ci(".ci/run full fast", FAILS="test"), "FAILED") == ["fast"]
    assert stages(run_ci(".ci/run full"), "passed after") == ["setup", "fast"]


@pytest.mark.costly
def test_the_run_for_landing_skips_nothing(run_ci):
    assert stages(run_ci(".ci/run"), "passed after") == stages(run_ci(".ci/run"), "passed after")


@pytest.mark.costly
def test_the_slow_stages_have_every_folder_once(run_ci):
    selections = re.findall(r"test-slow-parallel SLOW=(.*)", run_ci(".ci/run full").stdout)
    *named, others = (each.split() for each in selections)
    folders = [*chain(*named)]
    assert others == [f"--ignore={each}" for each in dict.fromkeys(folders)]
    assert len(folders) == len(others) > 5
    assert all((ROOT / each).is_dir() for each in folders)
