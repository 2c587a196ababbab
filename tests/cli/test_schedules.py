"""Schedules on the command line."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from .conftest import Run

Ok = Callable[..., str]


@pytest.fixture(autouse=True)
def nightly(ok: Ok, database: object) -> None:
    """A schedule of the queue `reports`."""
    ok("create-queue", "reports")
    made = ok(
        *("schedules", "create", "nightly", "--queue", "reports", "--cron", "0 3 * * *"),
        *("--timezone", "Europe/Berlin", "--subject", "s", "two", "words"),
    )
    assert made.startswith("ok: action=schedules-create queue=reports schedule=nightly next=20")


def test_list_shows_when_it_runs_next(ok: Ok) -> None:
    [line] = ok("schedules", "list").splitlines()
    assert line.split()[:2] == ["nightly", "queue=reports"]
    assert line.endswith('cron="0 3 * * *" timezone=Europe/Berlin')
    ok("schedules", "pause", "nightly")
    assert ok("schedules", "list").endswith(" paused\n")
    ok("schedules", "resume", "nightly", "--queue", "reports")
    assert "paused" not in ok("schedules", "list")


def test_a_run_sends_the_message_and_is_in_the_history(ok: Ok) -> None:
    assert "status=running" in ok("schedules", "run", "nightly")
    assert "status=skipped" in ok("schedules", "run", "nightly")
    assert "status=running" in ok("schedules", "run", "nightly", "--force")
    assert [line.split()[1] for line in ok("schedules", "runs", "nightly").splitlines()] == [
        "running",
        "skipped",
        "running",
    ]
    [latest] = json.loads(ok("schedules", "runs", "nightly", "--limit", "1", "--output", "json"))
    received = ok("receive", "reports", "--max", "2")
    assert latest["message_id"] in received
    assert received.count('"two words"') == 2


def test_a_full_page_of_runs_says_where_to_continue(cli: Run, ok: Ok) -> None:
    for _ in range(3):
        ok("schedules", "run", "nightly")
    first = cli("schedules", "runs", "nightly", "--limit", "2")
    assert "there may be more: --before " in first.err
    rest = cli("schedules", "runs", "nightly", "--before", first.err.split()[-1])
    assert (len(first.out.splitlines()), len(rest.out.splitlines()), rest.err) == (2, 1, "")


def test_all_settings(ok: Ok) -> None:
    ok(
        *("schedules", "create", "other", "--queue", "reports", "--cron", "*/5 * * * *"),
        *("--misfire", "within", "--misfire-grace", "10m", "--overlap", "queue"),
    )
    _, other = json.loads(ok("schedules", "list", "--output", "json"))
    assert (other["misfire_policy"], other["misfire_grace_ms"]) == ("within", 600_000)
    assert (other["overlap_policy"], other["message"]) == ("queue", {})


def test_an_update_keeps_what_it_omits(cli: Run, ok: Ok) -> None:
    [before] = json.loads(ok("schedules", "list", "--output", "json"))
    changed = ok("schedules", "update", "nightly", "--cron", "0 4 * * *", "--version", "1", "new")
    assert " version=2 next=20" in changed
    [now] = json.loads(ok("schedules", "list", "--output", "json"))
    assert (now["cron"], now["message"]) == ("0 4 * * *", before["message"] | {"body": "bmV3"})
    kept = "timezone", "misfire_policy", "misfire_grace_ms", "overlap_policy", "clock_change"
    assert [now.get(name) for name in kept] == [before.get(name) for name in kept]
    assert now["timezone"] != "UTC"
    late = cli("schedules", "update", "nightly", "--cron", "0 5 * * *", "--version", "1")
    assert "has version 2, not 1" in late.err


def test_the_next_times_of_an_expression(ok: Ok) -> None:
    times = ok("schedules", "next", "0 9 * * *", "--timezone", "Asia/Tokyo", "--limit", "3")
    assert [line[10:] for line in times.splitlines()] == ["T00:00:00Z"] * 3


def test_a_deleted_schedule_is_gone(cli: Run, ok: Ok) -> None:
    ok("schedules", "delete", "nightly")
    assert ok("schedules", "list") == "(no schedules)\n"
    assert "no schedule 'nightly'" in cli("schedules", "run", "nightly").err


def test_a_bad_expression_is_refused(cli: Run) -> None:
    result = cli("schedules", "create", "x", "--queue", "reports", "--cron", "* * * *")
    assert result.code == 1
    assert "five fields" in result.err
