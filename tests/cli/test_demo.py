"""`mqlite demo` creates examples of every state, and refuses a database with other queues."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from subprocess import CompletedProcess

import pytest

import mqlite
from cli.conftest import Run
from mqlite.broker.serve import serving
from mqlite.clock import SystemClock
from mqlite.types.jobs import JOB_STATES


@pytest.mark.costly
def test_demo_fills_a_database_with_every_state_and_can_be_repeated(
    ok: Callable[..., str], cli: Run, database: Path
) -> None:
    began = SystemClock().now()
    assert ok("demo") == "ok: action=demo queues=11\n"
    with mqlite.open(database) as mq:
        queues = {each.queue: each for each in mq.list_stats()}
        for state in ("active", "locked", "deferred", "scheduled", "dead_lettered", "paused"):
            assert any(getattr(each, state) for each in queues.values()), state
        assert any(each.retrying for each in queues.values())
        assert max(each.oldest_message_age_ms for each in queues.values()) > 3600_000
        sold = mq.peek("analytics")[-1].enqueued_at_ms
        assert sold >= began, "or the console says of every queue that nobody receives"
        dead = mq.peek("emails", state="dead_lettered")
        assert all(message.last_error for message in dead)
        assert max(m.dead_lettered_at_ms for m in dead) <= SystemClock().now()
        assert mq.schedule_runs("stock-check")
        assert mq.examine() == []
        assert {job.state for job in mq.list_jobs()} == {*JOB_STATES} - {"deferred"}
    ok("demo")
    with mqlite.open(database) as mq:
        assert {each.queue: each.total for each in mq.list_stats()} == {
            name: each.total for name, each in queues.items()
        }
        mq.create_queue("mine")
    assert "'mine'" in cli("demo").err


@pytest.mark.costly
def test_demo_fills_a_broker(ok: Callable[..., str]) -> None:
    with mqlite.open(":memory:") as mq, serving(mq, tokens=["secret"]) as url:
        ok("demo", "--endpoint", url, "--token", "secret")
        assert mq.stats("emails").active
        assert mq.stats("payments").locked


@pytest.mark.costly
def test_demo_fills_a_file_that_another_process_has_open(
    process: Callable[..., CompletedProcess[str]], database: Path
) -> None:
    with mqlite.open(database) as mq:
        assert process("demo").stdout == "ok: action=demo queues=11\n"
        assert mq.stats("emails").active
