"""Runs a task for each row of the first table in docs/step-errors.md."""

from __future__ import annotations

import pytest

import mqlite
from mqlite import testing

from . import pages

INTRODUCTION = pages.text("docs/step-errors.md").partition("\n## ")[0]
ROWS = [line[2:-2].split(" | ") for line in INTRODUCTION.splitlines() if line.startswith("| ")][1:]


def succeed(*_):
    pass


def fail(*_):
    raise OSError("an outage")


def reraise(*_):
    raise


def retry(*_):
    raise mqlite.Retry


def good_step(task):
    task.step("good", succeed)


def bad_step(task):
    task.step("bad", fail)


ACTIONS = {
    "does not catch the error": ([reraise], []),
    "calls a fallback, which fails": ([bad_step], []),
    "completes a fallback, goes on, and fails later": ([good_step], [fail]),
    "completes a fallback, and raises `Retry` in its block": ([good_step, retry], []),
    "completes a fallback, and raises the error again": ([good_step, reraise], []),
    "ignores the error, and its next step fails": ([], [bad_step]),
    "ignores the error, completes a step, and fails in another step": ([], [good_step, bad_step]),
    "ignores the error, completes a step, and fails outside of steps": ([], [good_step, fail]),
}
"""What the task does in its `except` block, and what it does afterwards."""


@pytest.mark.parametrize("has_earlier_step", [False, True])
@pytest.mark.parametrize("is_strict", [False, True])
@pytest.mark.parametrize("case", ACTIONS)
def test_the_table_predicts_whether_a_retry_calls_the_step(case, is_strict, has_earlier_step):
    app, calls = mqlite.App(), []
    in_block, afterwards = ACTIONS[case]

    def charge():
        calls.append("charge")
        raise LookupError("declined")

    @app.task(name="pay", retries=1, strict_steps=is_strict)
    def pay() -> None:
        task = mqlite.current_task()
        if has_earlier_step:
            task.step("earlier", succeed)
        try:
            task.step("charge", charge)
        except LookupError:
            for action in in_block:
                action(task)
        for action in afterwards:
            action(task)

    with testing.open_app(app), pytest.raises(mqlite.JobFailed):
        pay.enqueue().result()

    assert [row[0] for row in ROWS] == [*ACTIONS]
    [cell] = [row[1 + is_strict].replace("*", "") for row in ROWS if row[0] == case]
    if cell == "no, but yes if no earlier step has completed":
        cell = "no" if has_earlier_step else "yes"
    assert len(calls) == {"no": 1, "yes": 2}[cell]
