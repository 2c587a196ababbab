"""Topics, what is published to them, and why messages failed."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

import mqlite

from .conftest import Run

Ok = Callable[..., str]


def field(line: str, name: str) -> str:
    return line.partition(f"{name}=")[2].split()[0]


def test_the_life_of_a_topic(cli: Run, ok: Ok) -> None:
    assert ok("topics", "create", "t") == "ok: action=topics-create topic=t\n"
    assert "no subscription" in cli("publish", "t", "x").err
    ok("subscribe", "t", "s")
    ok("topics", "pause", "t")
    assert ok("topics", "list").endswith(" paused\n")
    ok("publish", "t", "hello", "world")
    assert ok("receive", "s") == "(no messages)\n"
    ok("topics", "resume", "t")
    assert 'body="hello world"' in ok("receive", "s")
    ok("publish", "t", "waiting")
    assert "--discard-messages" in cli("topics", "delete", "t").err
    ok("topics", "delete", "t", "--discard-messages")
    assert ok("topics", "list") == "(no topics)\n"
    assert cli("topics", "pause", "t").code == 1


def test_a_key_makes_a_command_repeatable(cli: Run, ok: Ok) -> None:
    ok("subscribe", "t", "s")
    command = ("publish", "t", "x", "--key", "order-7", "--at", "1h", "--subject", "a b")
    first, again = ok(*command), ok(*command)
    assert again == first.replace("\n", " duplicate=true\n")
    assert cli("publish", "t", "y", "--key", "order-7").code == 1
    told = ok("message", "t", field(first, "id"))
    assert 'key=order-7 body="x"\ns ' in told
    assert "state=scheduled deliveries=0 failures=0\n" in told
    status = json.loads(ok("message", "t", field(first, "id"), "--output", "json"))
    assert status["message"]["subject"] == "a b"
    canceled = ok("cancel-message", "t", field(first, "id"), "--reason", "recalled")
    assert canceled.endswith("state=canceled deliveries=0 failures=0 reason=recalled\n")


def test_publish_no_wait_is_written_before_the_command_exits(ok: Ok) -> None:
    ok("subscribe", "t", "s")
    published = json.loads(ok("publish", "t", "x", "--no-wait", "--output", "json"))
    assert published["duplicate"] is None
    assert 'body="x"' in ok("peek", "s")


@pytest.mark.parametrize("at", ["tomorrow", "2026-13-01T00:00:00Z"])
def test_a_wrong_time_is_refused(cli: Run, ok: Ok, at: str) -> None:
    ok("subscribe", "t", "s")
    refused = cli("publish", "t", "x", "--at", at)
    assert refused.code == 1
    assert at in refused.err


def test_failures_and_what_is_done_about_them(cli: Run, ok: Ok, database: Path) -> None:
    with mqlite.open(f"file:{database}") as mq:
        mq.create_queue("q", max_delivery_count=1)
        mq.send_batch("q", ["1", "2", "3"])
        for message in mq.receive("q", max_messages=2):
            message.abandon(error="no stock")
    assert ok("failures", "q", "1").endswith(' failures=1 deliveries=1 error="no stock"\n')
    assert ok("failures", "q", "3") == "(no failures)\n"
    assert ok("redrive", "q", "--seq", "2,3") == "ok: action=redrive moved=1\n"
    assert ok("purge-dlq", "q", "--seq", "1,3") == "ok: action=purge-dlq purged=1\n"
    assert cli("purge-dlq", "q", "--seq", "1", "--all").code == 1
    assert cli("cancel", "q", "3").code == 1
    assert cli("cancel", "q", "3", "--reason", "x").code == 1
    ok("cancel", "q", "3", "--force", "--reason", "x")
    assert ok("peek", "q").count("\n") == 1


def test_a_send_that_matches_no_subscription_warns(ok: Ok, cli: Run) -> None:
    ok("subscribe", "events", "audit", "--expr", 'subject == "a"')
    assert "not stored" in cli("send", "events", "x").err
    assert cli("send", "events", "x", "--subject", "a").err == ""
