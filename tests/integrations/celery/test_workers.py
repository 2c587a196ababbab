"""Celery's features, with one real prefork worker for each kind of URL."""

import threading
from datetime import UTC, datetime, timedelta

import pytest
from celery import chain, chord, group
from celery.exceptions import ChordError, TaskRevokedError, TimeoutError as ResultTimeout
from kombu.exceptions import EncodeError

from support.patience import PATIENCE_S, lines, start

from .conftest import TOKEN, open_site, until

pytestmark = pytest.mark.slow
WAIT = {"timeout": PATIENCE_S}


@pytest.fixture(scope="module", params=["file", "postgres", "http"])
def site(request, tmp_path_factory):
    with open_site(request.param, tmp_path_factory.mktemp("celery")) as site:
        site.worker("-E")
        yield site


def ask(site):
    return site.app.control.inspect(["one@test"], timeout=PATIENCE_S)


def test_results_failures_and_retries(site):
    assert site.task("add").delay(1, 2).get(**WAIT) == 3
    with pytest.raises(KeyError, match="no such thing"):
        site.task("fail").delay().get(**WAIT)
    assert site.task("retried").delay().get(**WAIT) == 2


def test_chains_groups_and_chords(site):
    add, total = site.task("add"), site.task("total")
    assert chain(add.s(1, 1), add.s(2), add.s(3)).delay().get(**WAIT) == 7
    assert group(add.s(n, n) for n in range(150)).delay().get(**WAIT) == [*range(0, 300, 2)]
    assert chord([add.s([n], []) for n in range(9)], add.s([])).delay().get(**WAIT) == [
        [n] for n in range(9)
    ]
    inner = chord([add.s(1, 1), add.s(2, 2)], total.s(), app=site.app)
    assert chord([inner, add.s(5, 5)], total.s()).delay().get(**WAIT) == 16


def test_a_failed_part_fails_the_chord(site):
    result = chord(
        [site.task("add").s(1, 1), site.task("fail").s()], site.task("total").s()
    ).delay()
    error = result.get(propagate=False, **WAIT)
    assert isinstance(error, ChordError)
    assert "no such thing" in str(error)
    with pytest.raises(KeyError, match="no such thing"):
        chord([site.task("fail").s()], site.task("total").s()).delay().get(**WAIT)


def test_a_topic_exchange_routes_by_pattern(site):
    sent = site.task("routing_key").apply_async(exchange="news", routing_key="sports.ski.jump")
    assert sent.get(**WAIT) == "sports.ski.jump"


def test_a_broadcast_task_reaches_the_worker(site, tmp_path):
    site.task("note").apply_async((str(tmp_path / "notes"), "heard"), exchange="everyone")
    assert until(lambda: lines(tmp_path / "notes")) == ["heard"]


def test_a_waiting_caller_sees_custom_states(site, tmp_path):
    result, seen = site.task("gated").delay(str(tmp_path / "gate")), []

    def on_message(meta):
        seen.append((meta["status"], meta["result"]))
        (tmp_path / "gate.open").touch()

    result.get(on_message=on_message, **WAIT)
    assert seen == [("WAITING", {"for": "gate"}), ("SUCCESS", False)]


def test_a_countdown_waits_in_the_database(site):
    result = site.task("add").apply_async((1, 2), countdown=3600)
    [waiting] = site.mq.peek("celery", state="scheduled")
    assert (waiting.subject, waiting.correlation_id) == ("add", result.id)
    [shown] = ask(site).scheduled()["one@test"]
    assert (shown["request"]["id"], shown["request"]["args"]) == (result.id, [1, 2])
    with pytest.raises(ResultTimeout):
        result.get(timeout=0.05)
    assert site.app.control.purge() == 1
    assert site.task("add").apply_async((1, 2), countdown=0.1).get(**WAIT) == 3


def test_expired_and_revoked_tasks_do_not_run(site, tmp_path):
    note, arguments = site.task("note"), (str(tmp_path / "notes"), "ran")
    expired = note.apply_async(arguments, expires=datetime.now(UTC) - timedelta(seconds=1))
    site.app.control.revoke("revoked-id", reply=True, destination=["one@test"], **WAIT)
    revoked = note.apply_async(arguments, task_id="revoked-id")
    for result in (expired, revoked):
        with pytest.raises(TaskRevokedError):
            result.get(**WAIT)
    until(lambda: site.mq.stats("celery").active + site.mq.stats("celery").locked == 0)
    assert lines(tmp_path / "notes") == []


def test_revoke_terminates_a_running_task(site, tmp_path):
    result = site.task("gated").delay(str(tmp_path / "gate"))
    until(lambda: result.state == "WAITING" and ask(site).active()["one@test"])
    result.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        result.get(**WAIT)
    assert site.task("add").delay(1, 2).get(**WAIT) == 3


def test_rejected_and_unknown_tasks_are_dead_letters_by_name(site):
    site.task("rejected").delay()
    site.app.send_task("no.such.task")
    until(lambda: site.mq.stats("celery").dead_lettered == 2)
    dead = site.mq.peek("celery", state="dead_lettered")
    assert [(each.subject, each.dead_letter_reason) for each in dead] == [
        ("rejected", "Rejected"),
        ("no.such.task", "Rejected"),
    ]


def test_an_oversized_result_fails_its_task(site):
    assert len(site.task("large").delay(500_000).get(**WAIT)) == 500_000
    with pytest.raises(EncodeError, match=r"result is too large.*max_message_bytes"):
        site.task("large").delay(2_000_000).get(**WAIT)


def test_events_reach_a_monitor(site):
    events, listening = [], threading.Event()
    with site.app.connection() as connection:
        receiver = site.app.events.Receiver(connection, {"*": events.append})
        receiver.on_consume_ready = lambda *_, **__: listening.set()
        capturing = start(receiver.capture, wakeup=False)
        assert listening.wait(PATIENCE_S)
        task_id = site.task("add").delay(1, 2).id

        def kinds():
            return {event["type"] for event in events if event.get("uuid") == task_id}

        until(lambda: kinds() == {"task-received", "task-started", "task-succeeded"})
        receiver.should_stop = True
        capturing.result()


def test_inspect_shows_no_token_and_leaves_no_queue(site):
    before = site.queues()
    replies = [ask(site).stats(), ask(site).conf(), ask(site).report()]
    assert replies[0]["one@test"]["broker"]["transport"] == "mqlite"
    assert TOKEN not in f"{replies}{site.log()}"
    assert set(site.queues()) <= set(before)
