"""`mqlite redrive` moves each dead letter once, although messages fail again while it runs."""

from contextlib import ExitStack

import pytest

import mqlite
from client import stub
from mqlite.clock import ManualClock
from support.redrives import FailingAgain, add_dead_letters

pytestmark = pytest.mark.costly


@pytest.fixture
def clock():
    return ManualClock()


@pytest.fixture
def site(monkeypatch, clock):
    """A broker with 25 dead letters, which the command reaches in pages of ten."""
    monkeypatch.setattr("mqlite.cli.deadletters.MESSAGES_PER_CHUNK", 10)
    with ExitStack() as stack:
        mq = stack.enter_context(mqlite.open(":memory:", clock=clock))
        mq.create_queue("q")
        add_dead_letters(mq, "q", 25)
        site = FailingAgain(mq, stack.enter_context(mq.serving(tokens="off")), "q")
        monkeypatch.setenv("MQLITE_ENDPOINT", stack.enter_context(stub.serving(site)).url)
        yield site


@pytest.mark.parametrize("stop_after", [None, 3])
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ([], range(1, 26)),
        (["--max", "17"], range(1, 18)),
        (["--older-than", "1h"], range(1, 26)),
        (["--seq", "24,2,3,4,5,6,7,999,15,24"], [2, 3, 4, 5, 6, 7, 15, 24]),
        (["--seq", "1,2,3,4,5,20", "--max", "4"], range(1, 5)),
    ],
)
def test_each_dead_letter_is_moved_once(site, ok, clock, stop_after, options, expected):
    site.stop_after = stop_after
    clock.advance(7_200_000)
    if "--older-than" in options:
        add_dead_letters(site.mq, "q", 12)
    assert ok("redrive", "q", *options) == f"ok: action=redrive moved={len(expected)}\n"
    assert site.delivered == [*expected]


def test_messages_that_are_sent_and_fail_meanwhile_are_left(site, ok):
    site.before_redrive = lambda: add_dead_letters(site.mq, "q", 10)
    assert ok("redrive", "q") == "ok: action=redrive moved=25\n"
    assert site.delivered == [*range(1, 26)]


def test_a_call_that_skips_messages_and_stops_early_is_not_repeated(site, ok, clock):
    site.stop_after = 3
    site.before_redrive = lambda: (clock.advance(1), site.mq.purge("q", [1, 2, 12]))
    assert ok("redrive", "q") == "ok: action=redrive moved=22\n"
    assert site.delivered == [*range(3, 12), *range(13, 26)]


def test_a_short_page_is_not_the_last(site, ok, monkeypatch):
    post = site._post

    def shorten(path, body):
        return post(path, body | {"max": min(body["max"], 4)} if path.endswith("Peek") else body)

    monkeypatch.setattr(site, "_post", shorten)
    assert ok("redrive", "q") == "ok: action=redrive moved=25\n"
    assert site.delivered == [*range(1, 26)]


def test_a_call_that_stops_without_progress_is_an_error(site, cli, monkeypatch):
    post = site._post
    stalled = 200, {"moved": 0, "complete": False}
    monkeypatch.setattr(
        site,
        "_post",
        lambda path, body: stalled if site.delivered and "Redrive" in path else post(path, body),
    )
    result = cli("redrive", "q")
    assert (result.code, result.out) == (1, "")
    assert "stopped early, after 10 messages" in result.err


@pytest.mark.parametrize(
    ("options", "moved", "listed", "calls"),
    [
        (["--max", "2"], 2, 2, 1),
        (["--seq", "1,12,24"], 3, 3, 1),
        (["--older-than", "3h"], 0, 10, 1),
        (["--older-than", "1h"], 25, 30, 3),
    ],
)
def test_a_small_selection_reads_and_calls_little(
    site, ok, clock, monkeypatch, options, moved, listed, calls
):
    clock.advance(7_200_000)
    add_dead_letters(site.mq, "q", 50)
    post, peeked, redrives = site._post, [], []

    def record(path, body):
        status, response = post(path, body)
        if path.endswith("Peek") and not body.get("newest_first"):
            peeked.extend(response["messages"])
        return status, response

    monkeypatch.setattr(site, "_post", record)
    site.before_redrive = lambda: redrives.append(1)
    monkeypatch.setattr("support.redrives.fail_all", lambda mq, queue: [])  # The fault is repaired.
    assert ok("redrive", "q", *options) == f"ok: action=redrive moved={moved}\n"
    assert (len(peeked), len(redrives)) == (listed, calls)


def test_old_dead_letters_behind_younger_ones_are_moved(site, ok, clock):
    """Numbers and ages can have different orders, as when the senders' clocks differ."""
    site.mq.purge("q")
    clock.advance(7_200_000)
    add_dead_letters(site.mq, "q", 25)
    clock.advance(-7_200_000)
    old = add_dead_letters(site.mq, "q", 3)
    clock.advance(7_200_000)
    assert ok("redrive", "q", "--older-than", "1h") == "ok: action=redrive moved=3\n"
    assert site.delivered == old
