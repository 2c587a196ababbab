"""No command prints stored text with control characters or as a line of its own."""

from __future__ import annotations

import json

import pytest

import mqlite

EVIL = "a\x1b[31m\x9b\x7f\r\u2028\u202e\nFORGED\n | FORGED\n | ^"
NAME = "q\u2028\u202eFORGED"


@pytest.fixture
def published(database):
    fields = dict.fromkeys(("subject", "reply_to", "correlation_id"), EVIL)
    with mqlite.open(database) as mq:
        mq.create_queue(NAME, max_delivery_count=1)
        mq.subscribe("t", "s", expr=f"subject != `{EVIL}`")
        mq.enqueue(NAME, EVIL, id="failed", properties={EVIL: EVIL}, **fields)
        [message] = mq.receive(NAME)
        message.report_progress(0.5, EVIL)
        message.abandon(error=EVIL)
        mq.enqueue(NAME, id="done")
        mq.receive(NAME)[0].complete(result={EVIL: EVIL})
        mq.send(NAME, EVIL, group_id=EVIL, message_id=EVIL, **fields)
        mq.create_schedule(EVIL, queue=NAME, cron="0 0 1 1 *", body=EVIL, **fields)
        return mq.publish("t", EVIL, idempotency_key=EVIL).message_id


@pytest.mark.parametrize("form", ["text", "json"])
def test_stored_text_is_harmless(cli, published, form):
    for words in (
        ("list",),
        ("list-subscriptions",),
        ("peek", NAME),
        ("failures", NAME, "1"),
        ("receive", NAME),
        ("message", "t", published),
        ("schedules", "list"),
        ("jobs", "list"),
        ("jobs", "show", "failed"),
        ("jobs", "show", "done"),
        ("jobs", "wait", "done"),
        ("jobs", "wait", "failed"),
    ):
        result = cli(*words, "--output", form)
        assert "FORGED" in result.out + result.err, words
        assert result.err.count("\n") == result.code, words
        for line in (result.out + result.err).split("\n"):
            assert line.isprintable(), words
            assert not line.startswith("FORGED"), words


@pytest.mark.usefixtures("published")
def test_json_keeps_the_values(ok):
    assert json.loads(ok("jobs", "wait", "done")) == {EVIL: EVIL}
    dead, _ = json.loads(ok("peek", NAME, "--output", "json"))
    assert (dead["subject"], dead["properties"]) == (EVIL, {EVIL: EVIL})
