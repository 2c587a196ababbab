"""Redriving and purging dead letters."""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest

import mqlite
from client import stub
from mqlite.cli.deadletters import MESSAGES_PER_CHUNK, process_in_chunks
from mqlite.types.messages import MoveResult

from .conftest import Run

Ok = Callable[..., str]


@pytest.fixture(autouse=True)
def dead_letters(database: Path) -> None:
    """Three dead letters in `q`."""
    with mqlite.open(f"file:{database}") as mq:
        mq.create_queue("q")
        mq.create_queue("other")
        mq.send_batch("q", ["a", "b", "c"])
        for message in mq.receive("q", max_messages=3):
            message.reject()


def dead(ok: Ok) -> int:
    return int(ok("metrics", "q").partition("dead=")[2].split()[0])


def test_redrive_in_place_and_elsewhere(ok: Ok) -> None:
    assert ok("redrive", "q", "--max", "1") == "ok: action=redrive moved=1\n"
    assert ok("redrive", "q", "--to", "other") == "ok: action=redrive moved=2\n"
    assert ok("receive", "q").startswith("seq=1 ")
    assert ok("receive", "other", "--max", "5").count("\n") == 2


def test_purge_needs_a_bound_or_all(cli: Run, ok: Ok) -> None:
    for words in ([], ["--max", "0"], ["--older-than", "0"], ["--all=false"]):
        result = cli("purge-dlq", "q", *words)
        assert result.code == 1
        assert "give a bound" in result.err
    assert dead(ok) == 3
    assert ok("purge-dlq", "q", "--max", "1") == "ok: action=purge-dlq purged=1\n"
    assert ok("purge-dlq", "q", "--older-than", "24h") == "ok: action=purge-dlq purged=0\n"
    assert ok("purge-dlq", "q", "--all") == "ok: action=purge-dlq purged=2\n"


@pytest.mark.parametrize("bound", [("--max", "0"), ("--max", "5"), ("--older-than", "0")])
def test_all_excludes_a_bound(cli: Run, ok: Ok, bound: tuple[str, str]) -> None:
    result = cli("purge-dlq", "q", "--all", *bound)
    assert result.code == 1
    assert "--all deletes everything" in result.err
    assert dead(ok) == 3


@pytest.mark.parametrize("command", ["redrive", "purge-dlq"])
@pytest.mark.parametrize(
    "bound", [("--max", "-1"), ("--older-than", "-1h"), ("--older-than", "999us")]
)
def test_bounds_that_would_mean_none_are_refused(
    cli: Run, ok: Ok, command: str, bound: tuple[str, str]
) -> None:
    result = cli(command, "q", *bound)
    assert (result.code, result.out) == (1, "")
    assert dead(ok) == 3


def test_an_unknown_queue(cli: Run) -> None:
    assert cli("redrive", "nowhere").code == 1
    assert cli("purge-dlq", "nowhere", "--all").code == 1
    assert cli("redrive", "q", "--to", "nowhere").code == 1
    assert cli("redrive", "q", "--to", "nowhere", "--seq", "99").code == 1


def test_a_long_run_goes_in_chunks() -> None:
    asked: list[int] = []

    def move(count: int) -> MoveResult:
        asked.append(count)
        return MoveResult(count)

    assert (
        process_in_chunks("moving", move, limit=2 * MESSAGES_PER_CHUNK + 5)
        == 2 * MESSAGES_PER_CHUNK + 5
    )
    assert asked == [MESSAGES_PER_CHUNK, MESSAGES_PER_CHUNK, 5]


def test_an_incomplete_call_is_repeated_for_the_rest() -> None:
    answers = iter([MoveResult(3, complete=False), MoveResult(4)])
    assert process_in_chunks("moving", lambda count: next(answers), limit=10) == 7


def test_messages_that_die_again_do_not_make_it_endless() -> None:
    assert process_in_chunks("moving", lambda count: MoveResult(count), limit=7) == 7


@pytest.mark.parametrize("refused", ["newest_first", "seq_numbers"])
def test_the_go_broker_gets_only_its_fields_and_the_remaining_count(
    cli: Run, monkeypatch: pytest.MonkeyPatch, refused: str
) -> None:
    def behaviour(method: str, body: dict[str, object]) -> stub.Answer:
        if refused in body:
            return 400, {"code": "invalid_argument", "message": f'json: unknown field "{refused}"'}
        if method == "Peek":
            return 200, {"messages": [{"seq_number": 1, "state": "dead_lettered"}]}
        if method == "Stats":
            return 200, {"queue": "q", "dead_lettered": 5}
        return 200, {"moved": 2, "complete": body["max"] != 5}

    with stub.serving(behaviour) as broker:
        monkeypatch.setenv("MQLITE_ENDPOINT", broker.url)
        assert cli("redrive", "q", "--older-than", "1h").out == "ok: action=redrive moved=4\n"
    first, second = (request.body for request in broker.requests[-2:])
    assert first == {"queue": "q", "max": 5, "older_than_ms": 3_600_000}
    assert second == {"queue": "q", "max": 3, "older_than_ms": 3_600_000}


def test_a_dead_letter_is_corrected_and_the_command_says_how_to_deliver_it(cli, ok, tmp_path):
    result = cli("update-message", "q", "--seq", "2", "--body", "B", "--prop", "a=1,b=2")
    assert result.out == "ok: action=update-message seq=2\n"
    assert "mqlite redrive q --seq 2" in result.err
    ok("redrive", "q", "--seq", "2")
    (file := tmp_path / "body").write_bytes(b"\xff\x00")
    result = cli("update-message", "q", "--seq", "2", "--file", str(file), "--unset", "c,a")
    assert (result.code, result.err) == (0, "")
    ok("update-message", "q", "--seq", "2", "--subject", "fixed")
    [message] = json.loads(ok("peek", "q", "--state", "active", "--output", "json"))
    assert (message["subject"], message["properties"]) == ("fixed", {"b": "2"})
    assert base64.b64decode(message["body"]) == b"\xff\x00"


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (["--seq", "1"], "give at least one of --body"),
        (["--seq", "1", "--body", "x", "--file", "y"], "not both"),
        (["--seq", "1", "--file", "missing"], "missing"),
        (["--seq", "1", "--file", os.devnull], "the new body is empty"),
        (["--seq", "9", "--body", "x"], "has no unfinished message 9"),
        (["--body", "x"], "--seq"),
        (["--seq", "2", "--seq", "1", "--body", "x"], "only once"),
    ],
)
def test_a_wrong_correction_changes_nothing(cli, ok, options, error):
    before = ok("peek", "q", "--output", "json")
    result = cli("update-message", "q", *options)
    assert (result.code != 0, error in result.err) == (True, True), result.err
    assert ok("peek", "q", "--output", "json") == before


@pytest.mark.parametrize("text", [" ", "{order: 7}", '{"order": 7,}'])
def test_a_body_of_json_is_replaced_only_by_json(cli, ok, tmp_path, text):
    ok("send", "other", "[1]", "--content-type", "application/json")
    (file := tmp_path / "body").write_text(text)
    command = "update-message", "other", "--seq", "4", "--file", str(file)
    assert "the new body is not JSON" in cli(*command).err
    assert "[1]" in ok("peek", "other")
    file.write_text("[2]\n", encoding="utf-16")
    ok(*command)
    assert "[2]" in ok("peek", "other")


@pytest.mark.parametrize("first", ["1", "2"])
def test_a_listing_is_no_body_but_body_of_prints_one(cli, ok, tmp_path, first):
    body = ok("peek", "q", "--body-of", "2")
    (file := tmp_path / "body").write_text(ok("peek", "q", "--from", first, "--output", "json"))
    assert "--body-of 2" in cli("update-message", "q", "--seq", "2", "--file", str(file)).err
    assert ok("peek", "q", "--body-of", "2") == body
    ok("update-message", "q", "--seq", "2", "--body", '{"seq_number": 2}')
    assert ok("peek", "q", "--body-of", "2") == '{"seq_number": 2}'
    assert "has no message 9" in cli("peek", "q", "--body-of", "9").err
