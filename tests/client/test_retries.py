"""The client's retry rules, step by step with a manual clock."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from mqlite.client import retries
from mqlite.client.call import ClientCall
from mqlite.client.retries import Attempt, ClientTimeouts, Sleep, client_closed_error, plan_attempts
from mqlite.clock import ManualClock
from mqlite.errors import Closed, MqliteError, OutcomeUnknown, Unavailable
from mqlite.requests import deadletters, jobs, queues, receiving, sending, settling
from mqlite.requests.base import Request
from mqlite.transport.http import RequestNotSent, Response, ResponseNotReceived

OK = Response(200, {}, b'{"ok":true}')
LOST = ResponseNotReceived("cut off")
UNREACHED = RequestNotSent("refused")
PATIENCE = ClientTimeouts(response_ms=30_000, retry_ms=10_000, connect_ms=5_000)


class Exchange:
    """One call's exchange. It stands at the step that is to be done next."""

    def __init__(self, ask: Callable[[], Request[Any]], **patience: int) -> None:
        self.clock = ManualClock()
        self._steps = plan_attempts(
            ClientCall(ask()), PATIENCE._replace(**patience), self.clock, "http://h", set()
        )
        self.step = next(self._steps)

    @property
    def attempt(self) -> Attempt:
        assert isinstance(self.step, Attempt)
        return self.step

    def go(self, came_of_it: object) -> None:
        self.step = self._steps.send(came_of_it)

    def again(self, outcome: object) -> float:
        """The outcome calls for another attempt; answers the pause before it."""
        self.go(outcome)
        assert isinstance(self.step, Sleep)
        seconds = self.step.seconds
        self.clock.advance(int(seconds * 1000))
        self.go(None)
        return seconds

    def ends(self, outcome: object) -> Any:
        with pytest.raises(StopIteration) as end:
            self.go(outcome)
        return end.value.value


def complete() -> Request[Any]:
    return settling.complete("q", 1, "t")


def send() -> Request[Any]:
    return sending.Send(queue="q")


def stats() -> Request[Any]:
    return receiving.stats("q")


def poll() -> Request[Any]:
    return receiving.receive("q", wait="20s")


CALLS = pytest.mark.parametrize("call", [complete, send, stats, poll])


@CALLS
def test_a_failed_connection_is_retried_a_few_times(call: Any) -> None:
    tried = Exchange(call)
    for _ in range(retries.MAX_CONNECT_ATTEMPTS - 1):
        tried.again(UNREACHED)
    with pytest.raises(Unavailable, match="http://h: refused") as caught:
        tried.go(UNREACHED)
    assert caught.value.reason == "unreachable"


@CALLS
def test_connection_retries_end_at_their_timeout(call: Any) -> None:
    tried = Exchange(call)
    tried.clock.advance(5_000)
    with pytest.raises(Unavailable):
        tried.go(UNREACHED)


def test_a_request_succeeds_after_a_retried_connection() -> None:
    tried = Exchange(complete)
    tried.again(UNREACHED)
    assert tried.ends(OK) is None


@pytest.mark.parametrize(
    ("call", "error"), [(complete, OutcomeUnknown), (poll, OutcomeUnknown), (stats, Unavailable)]
)
def test_retries_are_bounded_in_number(call: Any, error: type[MqliteError]) -> None:
    tried = Exchange(call)
    for _ in range(retries.MAX_ATTEMPTS_AFTER_LOSS - 1):
        tried.again(LOST)
    with pytest.raises(error, match="cut off"):
        tried.go(LOST)


@pytest.mark.parametrize(
    ("call", "error"), [(complete, OutcomeUnknown), (poll, OutcomeUnknown), (stats, Unavailable)]
)
def test_retries_are_bounded_in_time(call: Any, error: type[MqliteError]) -> None:
    tried = Exchange(call)
    tried.clock.advance(60_000)  # however long the first answer took
    tried.again(LOST)
    tried.clock.advance(10_000)
    with pytest.raises(error):
        tried.go(LOST)


@CALLS
def test_a_lost_response_stays_unknown_if_the_retry_cannot_connect(call: Any) -> None:
    if call is send:
        pytest.skip("a send is not retried after a lost response")
    tried = Exchange(call)
    tried.again(LOST)
    tried.again(UNREACHED)
    tried.clock.advance(10_000)
    with pytest.raises(Unavailable if call is stats else OutcomeUnknown, match="cut off"):
        tried.go(UNREACHED)


def test_a_send_is_not_retried_once_it_may_have_arrived() -> None:
    tried = Exchange(send)
    tried.again(UNREACHED)
    with pytest.raises(OutcomeUnknown):
        tried.go(LOST)


def test_pauses_grow_and_spread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "FIRST_PAUSE_S", 0.1)
    spread = set()
    for _ in range(20):
        tried = Exchange(complete)
        pauses = [tried.again(LOST) for _ in range(retries.MAX_ATTEMPTS_AFTER_LOSS - 1)]
        for number, pause in enumerate(pauses):
            whole = min(0.1 * 2**number, retries.LONGEST_PAUSE_S)
            assert whole / 2 <= pause <= whole
        spread.add(tuple(pauses))
    assert len(spread) > 1


def test_a_retried_long_poll_waits_only_for_the_remaining_time() -> None:
    tried = Exchange(poll)
    assert json.loads(tried.attempt.body)["wait_time_ms"] == 20_000
    tried.clock.advance(15_000)
    pause = tried.again(LOST)
    left = json.loads(tried.attempt.body)["wait_time_ms"]
    assert left == 5_000 - int(pause * 1000)
    tried.clock.advance(9_000)
    tried.again(LOST)
    assert "wait_time_ms" not in json.loads(tried.attempt.body)


@pytest.mark.parametrize(
    ("call", "seconds"),
    [
        (complete, 30),
        (poll, 50),
        (lambda: deadletters.Redrive(queue="q"), 50),
        (lambda: deadletters.purge("q"), 50),
    ],
    ids=["complete", "poll", "redrive", "purge"],
)
def test_the_response_timeout_covers_how_long_the_broker_may_take(call: Any, seconds: int) -> None:
    assert Exchange(call).attempt.timeout_s == seconds


def test_only_long_polls_and_renewals_are_aborted_by_closing() -> None:
    assert Exchange(poll).attempt.aborted_on_close
    assert Exchange(lambda: settling.renew_batch("q", [(1, "t")])).attempt.aborted_on_close
    assert not Exchange(complete).attempt.aborted_on_close
    assert not Exchange(lambda: receiving.receive("q")).attempt.aborted_on_close


def test_closing_ends_retries_with_closed_or_outcome_unknown() -> None:
    tried = Exchange(complete)
    tried.go(UNREACHED)
    with pytest.raises(Closed):
        tried.go(client_closed_error())
    tried = Exchange(complete)
    tried.go(LOST)
    with pytest.raises(OutcomeUnknown):
        tried.go(client_closed_error())


def test_an_error_response_is_not_retried() -> None:
    tried = Exchange(stats)
    busy = Response(503, {}, b'{"code":"unavailable","message":"busy"}')
    with pytest.raises(Unavailable, match="busy"):
        tried.go(busy)


def test_a_retry_that_finds_the_lease_lost_raises_lock_lost() -> None:
    tried = Exchange(complete)
    tried.again(LOST)
    with pytest.raises(MqliteError, match="gone") as caught:
        tried.go(Response(409, {}, b'{"code":"lock_lost","message":"gone"}'))
    assert caught.value.code == "lock_lost"


@pytest.mark.parametrize(("call", "error"), [(complete, OutcomeUnknown), (stats, Unavailable)])
def test_a_lost_response_stays_unknown_if_the_retry_finds_the_broker_busy(
    call: Any, error: type[Exception]
) -> None:
    busy = Response(503, {}, b'{"code":"unavailable","message":"busy"}')
    tried = Exchange(call)
    tried.again(LOST)
    if call is complete:
        tried.again(busy)
    tried.clock.advance(10_000)
    with pytest.raises(error):
        tried.go(busy)


def test_a_retried_enqueue_is_the_same_call() -> None:
    request = jobs.Enqueue(jobs=[jobs.job("q")])
    tried = Exchange(lambda: request)
    first = tried.attempt.body
    tried.again(LOST)
    assert b"call_id" in first
    assert tried.attempt.body == first != Exchange(lambda: request).attempt.body


def test_an_optional_field_that_the_go_broker_refuses_is_left_out_from_then_on() -> None:
    unknown: set[str] = set()

    def delete():
        call = ClientCall(queues.DeleteQueue(name="q", generation="1", temporary=True))
        return plan_attempts(call, PATIENCE, ManualClock(), "http://h", unknown)

    refusal = rb'{"code":"invalid_argument","message":"json: unknown field \"temporary\""}'
    steps = delete()
    assert b"temporary" in next(steps).body
    assert b"temporary" not in steps.send(Response(400, {}, refusal)).body
    assert b"temporary" not in next(delete()).body
