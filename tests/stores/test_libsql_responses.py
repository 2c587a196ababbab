"""Responses of a libSQL server that are lost, late or damaged, and the cost of an empty poll."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import mqlite
from mqlite.clock import ManualClock
from mqlite.stores.libsql.location import TOKEN_ENV_VAR
from support import libsql
from support.libsql import HranaServer, Json
from support.patience import PATIENCE_S

pytestmark = pytest.mark.slow

TOKEN = "eyJhbGciOi.c2VjcmV0LXRva2Vu"
LEASE = "SET state = 'locked'"


@pytest.fixture
def server(path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[HranaServer]:
    monkeypatch.setenv(TOKEN_ENV_VAR, TOKEN)
    with libsql.sqlite_server(path) as server:
        yield server


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def mq(server: HranaServer, clock: ManualClock) -> Iterator[mqlite.Embedded]:
    with mqlite.open(server.url, clock=clock) as mq:
        mq.create_queue("q", lock_duration="30s", max_delivery_count=1)
        mq.maintain()
        mq.receive("q")
        yield mq


def http(status: int, body: Any) -> bytes:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return b"HTTP/1.1 %d X\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (
        status,
        len(data),
        data,
    )


def body_of(response: bytes, change: Callable[[Json], Json] = lambda each: each) -> Json:
    return json.loads(response.partition(b"\r\n\r\n")[2], object_hook=change)


def replace_response(server: HranaServer, sql: str, replace: Callable[[bytes], Any]) -> None:
    """Replaces the next response to a request that has run this SQL."""

    def interfere(response: bytes) -> bytes | None:
        if not any(sql in each for each in server.asked[-1]):
            return None
        server.interfere = lambda _: None
        return replace(response)

    server.interfere = interfere


def failed_batch(code: str, message: str) -> Json:
    return {"results": [{"type": "error", "error": {"code": code, "message": message}}]}


def failed_step(code: str, message: str) -> Json:
    result = {"step_results": [None], "step_errors": [{"code": code, "message": message}]}
    return {"results": [{"type": "ok", "response": {"type": "batch", "result": result}}]}


@pytest.mark.parametrize(
    "response",
    [
        http(500, {"code": "SQLITE_BUSY", "message": "database is locked"}),
        http(499, b""),
        http(202, b""),
        http(200, b'{"baton": "\xff", "results": []}'),
        http(200, failed_batch("INTERNAL", "database is locked")),
    ],
    ids=["500", "499", "202", "not UTF-8", "error of the batch"],
)
def test_only_a_refusal_proves_that_nothing_ran(server, mq, response: bytes):
    replace_response(server, "COMMIT", lambda _: response)
    with pytest.raises(mqlite.OutcomeUnknown):
        mq.send("q", "once")
    assert mq.stats("q").total == 1


def without_rows(whole: bytes) -> bytes:
    return http(200, body_of(whole, lambda each: each | {"rows": []} if "rows" in each else each))


@pytest.mark.parametrize("earlier_sends", [0, 3])
def test_a_send_without_its_returned_row_has_an_unknown_outcome(server, mq, earlier_sends: int):
    for _ in range(earlier_sends):  # A cached queue adds a check of the cache to the request.
        mq.send("q", "earlier")
    replace_response(server, "INSERT INTO mqlite_messages", without_rows)
    with pytest.raises(mqlite.OutcomeUnknown):
        mq.send("q", "once")
    assert mq.stats("q").total == earlier_sends + 1


def test_a_read_without_its_rows_is_repeated(server, mq):
    for _ in range(3):
        mq.send("q", "order")
    replace_response(server, "'outdated'", without_rows)
    assert len(mq.peek("q")) == 3


def without(field: str) -> Callable[[Json], Json]:
    return lambda each: {name: value for name, value in each.items() if name != field}


DAMAGES: dict[str, Callable[[Json], Json]] = {
    **{field: without(field) for field in ("base64", "value", "rows", "affected_row_count")},
    "unknown type": lambda each: each | {"type": "int"} if each.get("type") == "integer" else each,
    "not base64": lambda each: each | {"base64": "!"} if "base64" in each else each,
    "short row": lambda each: each | {"rows": [row[1:] for row in each.get("rows", ())]},
}


@pytest.mark.parametrize("attempt_id", ["", "a"])
@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_claim_is_repeated(server, mq, damage: str, attempt_id: str):
    seq = mq.send("q", "order")
    replace_response(server, LEASE, lambda whole: http(200, body_of(whole, DAMAGES[damage])))
    [message] = mq.receive("q", attempt_id=attempt_id)
    assert (message.seq_number, message.text, message.delivery_count) == (seq, "order", 1)


def test_the_applications_query_needs_its_columns(server, mq):
    replace_response(server, "SELECT 7", lambda whole: http(200, body_of(whole, without("cols"))))
    with pytest.raises(mqlite.Unavailable, match="columns"), mq.transaction() as tx:
        tx.execute("SELECT 7")


ECHO = f"cannot route 'Bearer {TOKEN}'"


@pytest.mark.parametrize(
    "response",
    [
        *(http(status, {"error": ECHO}) for status in (400, 502)),
        http(400, {"code": "SQL_PARSE_ERROR", "message": ECHO}),
        http(200, failed_batch("INTERNAL", ECHO)),
        http(200, failed_step("SQLITE_IOERR", ECHO)),
    ],
    ids=["400", "502", "SQL code", "error of the batch", "error of a statement"],
)
def test_no_error_shows_the_token(server, mq, response: bytes):
    replace_response(server, "COMMIT", lambda _: response)
    with pytest.raises(mqlite.MqliteError, match=r"cannot route 'Bearer \*\*\*") as raised:
        mq.send("q", "x")
    assert TOKEN not in f"{raised.value} {raised.value.__cause__}"


def cut_at_nul(each: Json) -> Json:
    is_text = each.get("type") == "text"
    return each | {"value": each["value"].partition("\0")[0]} if is_text else each


def test_nul_is_refused_where_the_server_cuts_it(server, mq):
    server.interfere = lambda whole: http(200, body_of(whole, cut_at_nul))
    with mq.transaction() as tx:
        tx.send("q", "before")
        with pytest.raises(mqlite.InvalidArgument, match="NUL"):
            tx.send("q", "x", message_id="a\0b")
        with pytest.raises(mqlite.InvalidArgument, match="NUL"):
            tx.execute("SELECT :text", {"text": "a\0b"})
        tx.send("q", b"\0", properties={"k\0": "v\0"})
    assert [(each.body, each.properties) for each in mq.peek("q")] == [
        (b"before", {}),
        (b"\0", {"k\0": "v\0"}),
    ]


def test_nul_costs_one_round_trip_where_it_works(server, mq):
    server.asked.clear()
    for _ in range(3):
        mq.send("q", "x", message_id="a\0b")
    assert len(server.asked) == 3 + 1
    assert {each.message_id for each in mq.peek("q")} == {"a\0b"}


def test_a_lost_question_about_nul_leaves_no_send_in_doubt(server, mq):
    replace_response(server, "SELECT ?", lambda _: b"")
    mq.send("q", "x", message_id="a\0b")
    assert mq.stats("q").total == 1


@pytest.mark.parametrize("attempt_id", ["", "a"])
@pytest.mark.parametrize("lost_after_ms", [0, 31_000])
def test_a_lost_claim_is_no_delivery(server, mq, clock, attempt_id: str, lost_after_ms: int):
    def lose(_: bytes) -> bytes:
        clock.advance(lost_after_ms)
        return b""

    mq.create_queue("other", lock_duration="1h")
    mq.send("other", "held")
    [held] = mq.receive("other")
    mq.send_batch("q", ["a", "b"])
    replace_response(server, "COMMIT", lose)
    received = mq.receive("q", max_messages=2, attempt_id=attempt_id)
    assert [(each.text, each.delivery_count) for each in received] == [("a", 1), ("b", 1)]
    held.complete()


@pytest.mark.parametrize("attempt_id", ["", "a"])
@pytest.mark.parametrize("maintains_meanwhile", [False, True])
def test_a_late_claim_is_no_delivery(server, mq, clock, caplog, attempt_id, maintains_meanwhile):
    def delay(_: bytes) -> None:
        clock.advance(31_000)
        if maintains_meanwhile:
            mq.maintain()

    mq.send("q", "order")
    replace_response(server, "COMMIT", delay)
    assert mq.receive("q", attempt_id=attempt_id) == []
    assert "longer than its lease" in caplog.text
    mq.maintain()
    assert [each.delivery_count for each in mq.receive("q", attempt_id=attempt_id)] == [1]


def test_a_deferred_message_stays_deferred_after_a_lost_claim(server, mq, clock):
    mq.update_queue("q", max_delivery_count=2)
    seq = mq.send("q", "order")
    mq.receive("q")[0].defer()
    replace_response(server, "COMMIT", lambda _: b"")
    with pytest.raises(mqlite.OutcomeUnknown):
        mq.receive_deferred("q", [seq])
    clock.advance(31_000)
    mq.maintain()
    assert [each.delivery_count for each in mq.receive_deferred("q", [seq])] == [2]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"attempt_id": "a"},
        {"attempt_id": "a" * 1000, "max_messages": 8},
        {"mode": "receive_and_delete"},
    ],
    ids=["plain", "attempt id", "long attempt id", "deleting"],
)
@pytest.mark.parametrize("is_paused", [False, True])
def test_an_empty_poll_ends_with_its_first_request(server, mq, options, is_paused: bool):
    if is_paused:
        mq.send("q", "x")
        mq.pause_queue("q")
        mq.receive("q")
    server.asked.clear()
    locks: list[Any] = []
    server.interfere = lambda _: locks.append(any(map(is_in_transaction, server._streams.values())))
    assert mq.receive("q", **options) == []
    assert len(server.asked) == 1
    assert locks in ([False], [False, False])


def test_the_first_poll_of_a_queue_may_find_nothing(server, mq):
    mq.send("q", "x")
    for name in ("empty", "paused"):
        mq.create_queue(name)
    mq.send("paused", "x")
    mq.pause_queue("paused")
    for attempt_id in ("", "a"):
        with mqlite.open(server.url, clock=ManualClock()) as other:
            assert not other.receive("empty", attempt_id=attempt_id)
            assert not other.receive("paused", attempt_id=attempt_id)


def is_in_transaction(session: Any) -> bool:
    return session._connection.in_transaction


def test_an_empty_queue_still_replays_and_expires(server, mq, clock):
    mq.send("q", "kept")
    first = mq.receive("q", attempt_id="a")
    assert [each.lease for each in mq.receive("q", attempt_id="a")] == [first[0].lease]
    mq.update_queue("q", dead_letter_on_expire=True)
    mq.send("q", "old", ttl="1s")
    clock.advance(2_000)
    assert mq.receive("q", attempt_id="b") == []
    assert mq.stats("q").dead_lettered == 1


def test_a_real_error_is_not_taken_for_an_empty_queue(server, mq):
    libsql.rows(server.url, "DROP TABLE mqlite_follow_ups")
    with pytest.raises(mqlite.Unavailable, match="no such table"):
        mq.receive("q", attempt_id="a")


def test_a_client_receives_a_batch_in_three_round_trips(server, mq):
    mq.send_batch("q", ["a", "b"])
    with mq.serving(tokens=["t"]) as url, mqlite.connect(url, token="t") as client:
        server.asked.clear()
        assert len(client.receive("q", max_messages=8)) == 2
        assert sum("mqlite_messages" in str(each) or "COMMIT" in each for each in server.asked) == 3


def test_sends_of_successive_loop_iterations_share_a_transaction(server: HranaServer):
    may_respond = threading.Event()

    async def main() -> None:
        async with await mqlite.open_async(server.url, clock=ManualClock()) as mq:
            await mq.create_queue("q", dedup_window="1h")
            await mq.send("q", "first", message_id="taken")
            server.asked.clear()
            server.interfere = lambda _: may_respond.wait(PATIENCE_S) and None
            sends = []
            for number in range(40):
                message_id = "taken" if number % 9 == 4 else str(number)
                sends.append(asyncio.create_task(mq.send("q", str(number), message_id=message_id)))
                for _ in range(3 * (number % 2)):
                    await asyncio.sleep(0)
            may_respond.set()
            results = await asyncio.gather(*sends, return_exceptions=True)
            assert sum("COMMIT" in each for each in server.asked) <= 4
            stored = {each.text: each.seq_number for each in await mq.peek("q", max_messages=50)}
        for number, result in enumerate(results):
            if number % 9 == 4:
                assert isinstance(result, mqlite.DedupConflict)
            else:
                assert result == stored[str(number)]

    asyncio.run(main())


def test_an_oversized_claim_is_halved_at_once(server, mq):
    for _ in range(6):
        mq.send("q", bytes(1_000_000))
    server.asked.clear()
    assert len(mq.receive("q", max_messages=6, mode="receive_and_delete", attempt_id="a")) == 3
    assert sum("INSERT INTO mqlite_attempts" in str(each) for each in server.asked) == 2
