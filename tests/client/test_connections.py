"""Reused, cut, silent and broken connections cause no duplicate work or false result."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from client.conftest import Connect
from client.peer import NOTHING, OK, SENT, STATS, Peer, answer, reset, scripted
from mqlite.client import retries
from mqlite.client.call import ClientCall
from mqlite.clock import ManualClock
from mqlite.errors import MessageTooLarge, MqliteError, NotFound, OutcomeUnknown, Unavailable
from mqlite.queue import MQ
from mqlite.requests.activity import job_stack
from mqlite.requests.base import WatchRequest
from mqlite.requests.events import EventReader
from mqlite.requests.receiving import receive, wait_for_messages
from mqlite.requests.values import get_values
from mqlite.transport.http import RequestNotSent, Response
from mqlite.wire.contract import RPC_BY_REQUEST_TYPE
from support.patience import PATIENCE_S, start

Calls = Callable[[MQ], object]

SETTLES: dict[str, tuple[Calls, bytes]] = {
    "complete": (lambda mq: mq.complete("q", 1, "t"), OK),
    "abandon": (lambda mq: mq.abandon("q", 1, "t", delay=5), OK),
    "release": (lambda mq: mq.release("q", 1, "t"), OK),
    "reject": (lambda mq: mq.reject("q", 1, "t", reason="no"), OK),
    "defer": (lambda mq: mq.defer("q", 1, "t"), OK),
    "renew": (lambda mq: mq.renew("q", 1, "t"), answer({"results": [{"seq_number": 1, "ok": True}]})),
    "complete_batch": (
        lambda mq: mq.complete_batch("q", [(1, "t")]),
        answer({"results": [{"seq_number": 1, "ok": True}]}),
    ),
    "create_queue": (lambda mq: mq.create_queue("q"), answer({})),
    "pause_queue": (lambda mq: mq.pause_queue("q"), answer({})),
    "resume_queue": (lambda mq: mq.resume_queue("q"), answer({})),
    "subscribe": (lambda mq: mq.subscribe("t", "s"), answer({})),
}  # fmt: skip
ONCE: dict[str, Calls] = {
    "send": lambda mq: mq.send("q", b"x"),
    "send_batch": lambda mq: mq.send_batch("q", [b"x", b"y"]),
    "cancel": lambda mq: mq.cancel("q", 1),
    "receive_deferred": lambda mq: mq.receive_deferred("q", [1]),
    "redrive": lambda mq: mq.redrive("q"),
    "purge": lambda mq: mq.purge("q"),
}
READS: dict[str, tuple[Calls, bytes]] = {
    "stats": (lambda mq: mq.stats("q"), STATS),
    "peek": (lambda mq: mq.peek("q"), NOTHING),
    "list_queues": (lambda mq: mq.list_queues(), answer({"queues": []})),
    "list_subscriptions": (lambda mq: mq.list_subscriptions(), answer({"subscriptions": []})),
    "test_filter": (
        lambda mq: mq.test_filter("true"),
        answer({"valid": True, "ran": False, "matched": False}),
    ),
}
CUTS = {
    "before the answer": b"",
    "in the status": b"HTTP/1.1 20",
    "in the headers": b"HTTP/1.1 200 OK\r\nDate: Mon",
    "after a header": b"HTTP/1.1 200 OK\r\nDate: Mon, 30 Nov 2026 02:02:29 GMT\r\n",
    "in the length": b"HTTP/1.1 200 OK\r\nContent-Length: 1",
    "in the body": OK[:-3],
}
GARBAGE = b"\x15\x03\x01\x00\x02\x02\x16 not HTTP\r\n\r\n"


def test_a_connection_is_used_again(connect: Connect) -> None:
    with scripted(lambda peer: peer.serve(OK, OK, OK)) as peer:
        mq = connect(peer.url)
        for seq in range(1, 4):
            mq.complete("q", seq, "t")
    assert (len(peer.connections), len(peer.bodies)) == (1, 3)


def test_a_response_with_connection_close_leads_to_a_new_connection(connect: Connect) -> None:
    last = answer({"queue": "q"}, Connection="close")

    def script(peer: Peer) -> None:
        peer.serve(last).close()
        peer.serve(last).close()

    with scripted(script) as peer:
        mq = connect(peer.url)
        mq.stats("q")
        mq.stats("q")
    assert (len(peer.connections), len(peer.bodies)) == (2, 2)


def test_an_idle_connection_that_the_broker_closed_is_replaced(connect: Connect) -> None:
    closed = threading.Event()

    def script(peer: Peer) -> None:
        peer.serve(SENT).close()
        closed.set()
        peer.serve(SENT)

    with scripted(script) as peer:
        mq = connect(peer.url)
        mq.send("q", b"one")
        assert closed.wait(PATIENCE_S)
        mq.send("q", b"two")
    assert len(peer.bodies) == 2


def test_the_client_closes_a_connection_that_was_idle_too_long(connect, monkeypatch) -> None:
    received = []

    def script(peer: Peer) -> None:
        first = peer.serve(SENT)
        first.settimeout(PATIENCE_S)
        received.append(first.recv(1))
        peer.serve(SENT)

    with scripted(script) as peer:
        mq = connect(peer.url)
        mq.send("q", b"one")
        monkeypatch.setattr("mqlite.client.asynchronous.MAX_IDLE_SECONDS", 0)
        monkeypatch.setattr("mqlite.transport.http.MAX_IDLE_SECONDS", 0)
        mq.send("q", b"two")
    assert received == [b""]


@pytest.mark.parametrize("cut", CUTS)
@pytest.mark.parametrize("call", ONCE)
def test_a_request_that_is_not_idempotent_is_not_retried(
    connect: Connect, call: str, cut: str
) -> None:
    with scripted(lambda peer: peer.cut(after=CUTS[cut])) as peer:
        mq = connect(peer.url)
        with pytest.raises(OutcomeUnknown, match="may or may not have been done"):
            ONCE[call](mq)
    assert len(peer.bodies) == 1


@pytest.mark.parametrize("call", SETTLES)
def test_a_settlement_is_retried_with_the_identical_request(connect: Connect, call: str) -> None:
    act, success = SETTLES[call]

    def script(peer: Peer) -> None:
        for cut in (b"", OK[:-3], CUTS["after a header"]):
            peer.cut(after=cut)
        peer.serve(success)

    with scripted(script) as peer:
        act(connect(peer.url))
    assert len(peer.bodies) == 4
    assert len(set(peer.bodies)) == 1


def test_a_settlement_without_any_response_has_an_unknown_outcome(connect: Connect) -> None:
    def script(peer: Peer) -> None:
        for _ in range(retries.MAX_ATTEMPTS_AFTER_LOSS):
            peer.cut()

    with scripted(script) as peer:
        mq = connect(peer.url)
        with pytest.raises(OutcomeUnknown):
            mq.complete("q", 1, "t")
    assert len(peer.bodies) == retries.MAX_ATTEMPTS_AFTER_LOSS


def test_retry_for_zero_disables_retries(connect: Connect) -> None:
    with scripted(lambda peer: peer.cut()) as peer:
        mq = connect(peer.url, retry_for=0)
        with pytest.raises(OutcomeUnknown):
            mq.complete("q", 1, "t")
    assert len(peer.bodies) == 1


@pytest.mark.parametrize("call", READS)
def test_a_read_is_retried(connect: Connect, call: str) -> None:
    act, success = READS[call]

    def script(peer: Peer) -> None:
        for cut in (b"", OK[:-3], CUTS["after a header"]):
            peer.cut(after=cut)
        peer.serve(success)

    with scripted(script) as peer:
        act(connect(peer.url))
    assert len(peer.bodies) == 4


def test_a_read_without_any_response_raises_unavailable(connect: Connect) -> None:
    def script(peer: Peer) -> None:
        for _ in range(retries.MAX_ATTEMPTS_AFTER_LOSS):
            peer.cut()

    with scripted(script) as peer:
        mq = connect(peer.url)
        with pytest.raises(Unavailable) as caught:
            mq.stats("q")
    assert caught.value.reason == "unreachable"


@pytest.mark.parametrize("mode", ["peek_lock", "receive_and_delete"])
@pytest.mark.parametrize("attempt_id", ["", "mine"])
def test_a_receive_is_retried_under_one_attempt_id(
    connect: Connect, mode: str, attempt_id: str
) -> None:
    message = {"seq_number": 7, "body": "eA=="}

    def script(peer: Peer) -> None:
        peer.cut()
        peer.serve(answer({"messages": [message]}))

    with scripted(script) as peer:
        mq = connect(peer.url)
        [received] = mq.receive("q", mode=mode, attempt_id=attempt_id)  # type: ignore[arg-type]
    assert (received.seq_number, received.body) == (7, b"x")
    first, second = (request["receive_attempt_id"] for request in peer.requests)
    assert first == second
    assert first == attempt_id if attempt_id else len(first) >= 32


def test_attempt_ids_differ_from_call_to_call(connect: Connect) -> None:
    with scripted(lambda peer: peer.serve(NOTHING, NOTHING)) as peer:
        mq = connect(peer.url)
        mq.receive("q")
        mq.receive("q")
    first, second = (request["receive_attempt_id"] for request in peer.requests)
    assert first != second


@pytest.mark.realtime
def test_a_response_timeout_means_an_unknown_outcome(connect: Connect) -> None:
    with scripted(lambda peer: peer.hang()) as peer:
        mq = connect(peer.url, timeout="500ms")
        with pytest.raises(OutcomeUnknown, match="timed out waiting for the response"):
            mq.send("q", b"x")
    assert len(peer.bodies) == 1


@pytest.mark.realtime
def test_the_timeout_does_not_cut_a_long_poll_short(connect: Connect) -> None:
    def script(peer: Peer) -> None:
        connection = peer.accept()
        peer.read(connection)
        time.sleep(0.2)  # longer than the timeout, shorter than the poll
        connection.sendall(NOTHING)

    with scripted(script) as peer:
        assert connect(peer.url, timeout="50ms").receive("q", wait="5s") == []


@pytest.mark.parametrize(
    ("call", "error"),
    [(ONCE["send"], OutcomeUnknown), (READS["stats"][0], Unavailable)],
    ids=["send", "stats"],
)
def test_a_response_that_is_not_http_is_an_error(
    connect: Connect, call: Calls, error: type[MqliteError]
) -> None:
    with scripted(lambda peer: peer.serve(GARBAGE).close()) as peer:
        mq = connect(peer.url, retry_for=0)
        with pytest.raises(error):
            call(mq)


@pytest.mark.parametrize("length", [10**15, 10**20])
def test_a_huge_content_length_means_an_unknown_outcome(connect: Connect, length: int) -> None:
    claimed = f"HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{{}}".encode()
    with scripted(lambda peer: peer.serve(claimed).close()) as peer:
        mq = connect(peer.url, retry_for=0)
        with pytest.raises(OutcomeUnknown):
            mq.send("q", b"x")


@pytest.mark.parametrize("status", ["502 Bad Gateway", "503 Unavailable", "504 Gateway Timeout"])
def test_a_gateway_error_means_an_unknown_outcome(connect: Connect, status: str) -> None:
    gateway = answer(b"<html>", status)
    with scripted(lambda peer: peer.serve(gateway, gateway, OK)) as peer:
        mq = connect(peer.url)
        with pytest.raises(OutcomeUnknown, match=status[:3]):
            mq.send("q", b"x")
        mq.complete("q", 1, "t")
    assert len(peer.bodies) == 3


@pytest.mark.parametrize(
    "body",
    [
        {"code": "upstream_timeout", "message": "no response in time"},
        {"code": "UNAVAILABLE"},
        {"code": 504},
        b'{"code":"passerelle","message":"d\xe9lai"}',
    ],
)
def test_a_gateway_error_with_a_code_of_its_own_is_a_lost_response(
    connect: Connect, body: Any
) -> None:
    gateway = answer(body, "504 Gateway Timeout")
    with scripted(lambda peer: peer.serve(gateway, gateway, OK)) as peer:
        mq = connect(peer.url)
        with pytest.raises(OutcomeUnknown, match="504"):
            mq.send("q", b"x")
        mq.complete("q", 1, "t")
    assert len(peer.bodies) == 3


@pytest.mark.parametrize(
    ("code", "status"),
    [("internal", "500 Error"), ("outcome_unknown", "503 Unavailable"), ("slow_down", "429 Wait")],
)
def test_a_brokers_own_5xx_and_a_gateways_4xx_are_not_retried(
    connect: Connect, code: str, status: str
) -> None:
    failure = answer({"code": code, "message": "its reason"}, status)
    with scripted(lambda peer: peer.serve(*[failure] * 20)) as peer:
        mq = connect(peer.url)
        for _ in range(20):
            with pytest.raises(MqliteError, match="its reason"):
                mq.complete("q", 1, "t")
    assert len(peer.bodies) == 20


CLOSING = answer(
    {"code": "unavailable", "message": "closed", "reason": "closing"}, "503 Unavailable"
)
WAITS = [each for each in RPC_BY_REQUEST_TYPE if issubclass(each, WatchRequest)]


@pytest.mark.parametrize("kind_of_wait", WAITS)
def test_every_wait_is_retried_after_the_brokers_shutdown(
    connect: Connect, kind_of_wait: type[WatchRequest[Any]]
) -> None:
    restarted = answer({"code": "not_found", "message": "from the new broker"}, "404 Not Found")
    with (
        scripted(lambda peer: peer.serve(CLOSING, CLOSING, restarted)) as peer,
        pytest.raises(NotFound, match="from the new broker"),
    ):
        connect(peer.url).do(kind_of_wait(wait_time_ms=20_000))


def first_wait(requests):
    request = next(requests)
    return request if isinstance(request, WatchRequest) else requests.send(0)


TIMED_WAITS = {
    "values": lambda seconds: get_values(["k"], wait=seconds),
    "messages": lambda seconds: wait_for_messages(["q"], wait=seconds),
    "stack": lambda seconds: job_stack("j", timeout=seconds),
    "events": lambda seconds: EventReader("j", None, seconds).read(ManualClock()),
    "events in parts": lambda seconds: EventReader("j", None, seconds).read(ManualClock(), 500),
}


@pytest.mark.parametrize("kind", TIMED_WAITS)
@pytest.mark.parametrize(("timeout_s", "down_s"), [(2, 1), (2, 3), (20, 3), (20, 21)])
def test_retries_after_a_shutdown_end_with_the_callers_timeout(kind, timeout_s, down_s):
    clock = ManualClock()
    call = ClientCall(first_wait(TIMED_WAITS[kind](timeout_s)))
    steps = retries.plan_attempts(call, retries.ClientTimeouts(1, 30_000, 1), clock, "it", set())
    closing = Response(503, {}, b'{"code": "unavailable", "message": "", "reason": "closing"}')
    assert b"time_left" not in next(steps).body
    assert isinstance(steps.send(closing), retries.Sleep)
    next(steps)
    clock.advance(down_s * 1000)
    if down_s > timeout_s:
        with pytest.raises(Unavailable, match="has stopped"):
            steps.send(RequestNotSent("refused"))
    else:
        assert isinstance(steps.send(RequestNotSent("refused")), retries.Sleep)


def test_a_shutdown_still_ends_a_plain_read_and_a_receive(connect: Connect) -> None:
    with scripted(lambda peer: peer.serve(*[CLOSING] * (len(WAITS) + 1))) as peer:
        mq = connect(peer.url)
        for request in (*(each() for each in WAITS), receive("q", wait="20s")):
            with pytest.raises(Unavailable, match="closed"):
                mq.do(request)
    assert len(peer.bodies) == len(WAITS) + 1


def test_a_wait_for_a_job_outlasts_a_restart_of_the_broker(connect: Connect) -> None:
    job = answer({"id": "j", "queue": "q", "seq_number": 1, "state": "completed", "result": 7})
    with scripted(lambda peer: peer.serve(CLOSING, job)) as peer:
        assert connect(peer.url).wait_job("j") == 7


def test_an_overloaded_response_is_raised_without_a_retry(connect: Connect) -> None:
    overloaded = answer(
        {"code": "unavailable", "message": "too much"}, "503 Unavailable", Retry_After="7"
    )
    with scripted(lambda peer: peer.serve(*[overloaded] * 4)) as peer:
        mq = connect(peer.url)
        for call in (ONCE["send"], SETTLES["complete"][0], READS["stats"][0]):
            with pytest.raises(Unavailable, match="too much") as caught:
                call(mq)
            assert caught.value.retry_after == 7
        with pytest.raises(Unavailable):
            mq.receive("q")
    assert len(peer.bodies) == 4


def test_an_outcome_unknown_response_is_raised_without_a_retry(connect: Connect) -> None:
    unknown = answer({"code": "outcome_unknown", "message": "lost it"}, "503 Unavailable")
    with scripted(lambda peer: peer.serve(unknown, unknown)) as peer:
        mq = connect(peer.url)
        for call in (ONCE["send"], SETTLES["complete"][0]):
            with pytest.raises(OutcomeUnknown, match="lost it"):
                call(mq)
    assert len(peer.bodies) == 2


def test_a_redirection_is_not_followed(connect: Connect) -> None:
    moved = answer(b"", "307 Temporary Redirect", Location="/elsewhere")
    with scripted(lambda peer: peer.serve(moved)) as peer:
        mq = connect(peer.url)
        with pytest.raises(MqliteError, match="307"):
            mq.send("q", b"x")
    assert len(peer.bodies) == 1


@pytest.mark.parametrize("code", ["not_found", "queue_changed"])
def test_a_retried_deletion_that_finds_nothing_succeeds(connect: Connect, code: str) -> None:
    gone = answer({"code": code, "message": "gone"}, "404 Not Found")

    def script(peer: Peer) -> None:
        peer.cut()
        peer.serve(gone, gone)

    with scripted(script) as peer:
        mq = connect(peer.url)
        mq.delete_queue("q", generation="7")
        with pytest.raises(MqliteError, match="gone"):
            mq.delete_queue("q", generation="7")


def test_threads_have_a_connection_each(connect: Connect) -> None:
    def script(peer: Peer) -> None:
        connections = [peer.accept(), peer.accept()]
        for connection in connections:
            peer.read(connection)
        for connection in connections:
            connection.sendall(STATS)

    with scripted(script) as peer:
        mq = connect(peer.url)
        for call in [start(mq.stats, "q") for _ in range(2)]:
            assert call.result(PATIENCE_S).queue == "q"
    assert (len(peer.connections), len(peer.bodies)) == (2, 2)


def test_a_prefix_is_kept_as_it_stands(connect: Connect) -> None:
    with scripted(lambda peer: peer.serve(STATS)) as peer:
        connect(f"{peer.url}/base/a%2Fb%20c/").stats("q")
    assert peer.heads[0].split()[1] == b"/base/a%2Fb%20c/mqlite.v1.QueueService/Stats"


def test_a_large_request_arrives(connect: Connect) -> None:
    body = bytes(3_000_000)
    with scripted(lambda peer: peer.serve(SENT)) as peer:
        assert connect(peer.url).send("q", body) == 1
    assert len(peer.bodies[0]) > 4_000_000


def test_a_request_that_was_not_handed_over_whole_is_sent_again(connect: Connect) -> None:
    def script(peer: Peer) -> None:
        reset(peer.accept())
        peer.serve(SENT)

    with scripted(script) as peer:
        assert connect(peer.url).send("q", bytes(20_000_000)) == 1
    assert (len(peer.connections), len(peer.bodies)) == (2, 1)


@pytest.mark.parametrize("kind", ["sync"])
def test_a_request_that_is_refused_before_all_of_it_was_sent(connect: Connect) -> None:
    refusal = answer({"code": "message_too_large", "message": "less, please"}, "413 Too Large")

    def script(peer: Peer) -> None:
        connection = peer.accept()
        connection.recv(1000)
        connection.sendall(refusal)
        reset(connection)

    with scripted(script) as peer:
        mq = connect(peer.url)
        with pytest.raises(MessageTooLarge, match="less, please"):
            mq.send("q", bytes(20_000_000))
    assert len(peer.connections) == 1
