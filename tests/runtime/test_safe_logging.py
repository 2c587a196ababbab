"""Text from messages and errors cannot put control characters or lines of its own into a log."""

from __future__ import annotations

import io
import json
import logging

import pytest

import mqlite
from mqlite.broker.requestlog import LineFormatter
from mqlite.cli.logs import JsonFormatter
from mqlite.runtime.safe_logging import SafeFormatter

EVIL = "a\x1b[31m\x9b\x7f\r\u2028\u202e\nFORGED"


def assert_harmless(text):
    lines = text.split("\n")
    assert all(line.isprintable() for line in lines)
    assert "FORGED" in text
    assert not [line for line in lines if line.lstrip(" |").startswith("FORGED")]


def nested_error():
    try:
        try:
            raise ValueError(EVIL)
        except ValueError as cause:
            member = OSError(EVIL)
            member.add_note(EVIL)
            raise ExceptionGroup(EVIL, [member, SyntaxError(EVIL, (EVIL, 1, 1, EVIL))]) from cause
    except ExceptionGroup as error:
        return error


def record_of(error, *args):
    return logging.LogRecord(
        "app", logging.ERROR, "", 0, "saw %s", args, (type(error), error, error.__traceback__)
    )


@pytest.mark.parametrize("formatter", [SafeFormatter(), LineFormatter()])
def test_messages_causes_groups_and_notes_are_sanitized(formatter):
    text = formatter.format(record_of(nested_error(), EVIL))
    assert_harmless(text)
    assert text.count("in nested_error\n") == 2


def test_an_ordinary_record_stays_as_it_is():
    record = record_of(ValueError("naïve"), "café")
    assert SafeFormatter().format(record) == "saw café\nValueError: naïve"
    assert (record.msg, record.args) == ("saw %s", ("café",))


def test_a_json_log_keeps_the_text_in_escapes():
    line = JsonFormatter().format(record_of(ValueError("x"), EVIL))
    assert_harmless(line)
    assert json.loads(line)["msg"].startswith(f"saw {EVIL}\n")


def test_a_receiver_is_safe_with_the_handlers_of_the_program():
    handler = logging.StreamHandler(io.StringIO())

    def fail(message):
        receiver.stop()
        raise ValueError(message.text)

    logging.getLogger().addHandler(handler)
    try:
        with mqlite.open(":memory:") as mq:
            mq.create_queue("q", max_delivery_count=1)
            mq.send("q", EVIL)
            receiver = mq.receiver("q")
            receiver.run(fail)
    finally:
        logging.getLogger().removeHandler(handler)
    assert_harmless(handler.stream.getvalue())
    assert "Traceback" in handler.stream.getvalue()
