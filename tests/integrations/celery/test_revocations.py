"""A worker cancels the scheduled message of a revoked task, and reports it as Celery does."""

import signal
import time

import psycopg
import pytest
from celery import chord
from celery.exceptions import ChordError

import mqlite
from mqlite.integrations.celery import transaction
from support import postgres
from support.patience import PATIENCE_S

from .conftest import until

pytestmark = pytest.mark.slow
CONFIRMED = {"reply": True, "destination": ["one@test"], "timeout": PATIENCE_S}
FAULTS = """
import itertools, threading, mqlite
from celery import signals
from celery.worker import state

def cancel(*arguments, original=mqlite.Embedded.cancel, calls=itertools.count()):
    if next(calls) == 0:
        state.revoked.clear()
        raise mqlite.Unavailable("an outage", reason="unreachable")
    original(*arguments)
    raise mqlite.OutcomeUnknown("a lost response")

mqlite.Embedded.cancel = cancel

@signals.task_revoked.connect
def revoked(request, **_):
    print(f"signal for {request.id} {request.args} on {threading.current_thread().name}")
"""
SLOW_SEARCH = """
import time, mqlite
from mqlite.integrations.celery.scheduled_tasks import ScheduledTaskReader

def read_all(*arguments, original=ScheduledTaskReader.read_all):
    yield from original(*arguments)
    time.sleep(1.5)
    print("a full search")

def peek(self, queue, *, original=mqlite.Embedded.peek, **options):
    page = original(self, queue, **options)
    if queue == "celery" and options.get("state") == "scheduled":
        print("<peek>", "<read>" * len(page) if options["max_messages"] > 1 else "")
    return page

ScheduledTaskReader.read_all = read_all
mqlite.Embedded.peek = peek
"""
"""Makes a full search so slow that its pause outlasts a test, and logs what each search reads."""


def tomorrow(site, name, **stamps):
    signature = site.task("add").s(1, 2).set(countdown=86400, task_id=name)
    if stamps:
        signature.stamp(**stamps)
    return signature


def waiting(site):
    return [message.correlation_id for message in site.mq.peek("celery")]


@pytest.mark.parametrize(
    ("kind", "pool"),
    [("file", "prefork"), ("postgres", "solo"), ("http", "threads"), ("file", "gevent")],
)
def test_each_kind_of_revocation_cancels_and_is_reported_once(make_site, kind, pool):
    if pool == "gevent":
        pytest.importorskip("gevent")
    site = make_site(kind)
    for name in "one", "two":
        site.worker("-P", pool, name=name)
    tomorrow(site, "kept", order="77").delay()
    tomorrow(site, "plain").delay().revoke()
    site.app.control.broadcast(
        "terminate", {"signal": "TERM", "task_id": [tomorrow(site, "ended").delay().id]}
    )
    stamped = [
        tomorrow(site, "stamp", order="7").delay(),
        tomorrow(site, "stamps", order=["6", "7"]).delay(),
        site.app.send_task("unknown", countdown=86400, stamped_headers=["order"], order="7"),
    ]
    site.app.control.revoke_by_stamped_headers({"order": "7"})
    joined = chord([tomorrow(site, "part")], site.task("total").s()).delay()
    site.app.control.revoke("part")
    assert isinstance(joined.get(PATIENCE_S, propagate=False), ChordError)
    until(lambda: {each.state for each in stamped} == {"REVOKED"} and waiting(site) == ["kept"])
    for name in "plain", "ended", "stamp", "stamps", "part":
        line = f"Discarding revoked task: add[{name}]"
        assert until(lambda line=line: site.log().count(line)) == 1


def test_a_shutdown_finishes_the_search_of_a_long_queue(make_site):
    site = make_site()
    worker = site.worker("-P", "solo", "-E")
    site.mq.create_queue("events")
    with site.app.connection() as connection:
        connection.default_channel.exchange_declare("celeryev", "topic")
        connection.default_channel.queue_bind("events", "celeryev", "task.#")
    for _ in range(120):
        site.mq.send_batch("celery", [mqlite.message("other")] * 100, delay="24h")
    for name in "abc":
        tomorrow(site, name).delay().revoke()
    site.app.control.broadcast("ping", **CONFIRMED)
    worker.terminate()
    worker.wait(PATIENCE_S)
    assert site.mq.stats("celery").total == 12_000
    assert sum(each.body.count(b"task-revoked") for each in site.mq.peek("events")) == 3


def test_a_task_that_is_scheduled_after_its_revocation_is_canceled(make_site):
    site = make_site()
    worker = site.worker("-P", "solo", "--statedb", "state")
    tomorrow(site, "first").delay()
    site.app.control.revoke(["first", "retried", "during the deploy"])
    until(lambda: not waiting(site))
    tomorrow(site, "retried").delay()
    until(lambda: not waiting(site))
    worker.terminate()
    worker.wait(PATIENCE_S)
    tomorrow(site, "during the deploy").delay()
    site.worker("-P", "solo", "--statedb", "state")
    until(lambda: not waiting(site))


def test_a_revocation_outlasts_an_outage_and_a_lost_response(make_site):
    site = make_site()
    (site.folder / "faults.py").write_text(FAULTS)
    site.worker("-P", "solo", "--include", "faults")
    tomorrow(site, "a").delay().revoke()
    until(lambda: "signal for a [1, 2] on MainThread" in site.log())
    assert waiting(site) == []
    assert site.log().count("cannot cancel revoked tasks") == 1


def pausing_worker(site, *arguments):
    """Returns a worker that has finished a full search."""
    (site.folder / "slow_search.py").write_text(SLOW_SEARCH)
    worker = site.worker("--include", "slow_search", *arguments)
    first = tomorrow(site, "first").delay()
    first.revoke()
    until(lambda: "Discarding revoked task: add[first]" in site.log())
    return worker


def commit_late(site, overtakers):
    """Returns a task that committed only after the worker had read so many later ones."""
    with psycopg.connect(postgres.server()) as connection:
        with transaction(connection):
            late = tomorrow(site, "late", order="7").delay()
        site.mq.send_batch("celery", [mqlite.message("reminder")] * overtakers, delay="24h")
        tomorrow(site, "last").delay().revoke()
        until(lambda: "Discarding revoked task: add[last]" in site.log())
    return late


def test_revocations_of_other_tasks_do_not_reread_the_scheduled_ones(make_site):
    site = make_site()
    site.mq.create_queue("celery")
    site.mq.send_batch("celery", [mqlite.message("reminder")] * 1000, delay="24h")
    pausing_worker(site, "-P", "solo")
    for number in range(200):
        site.app.control.revoke(f"finished {number}")
        time.sleep(0.05)
    tomorrow(site, "last").delay().revoke()
    until(lambda: "Discarding revoked task: add[last]" in site.log())
    assert (site.log().count("a full search"), site.log().count("<read>")) == (1, 1002)


def test_a_task_that_is_due_during_the_pause_is_canceled_before(make_site):
    """Once it is due, it could go to a worker that has missed the revocation."""
    site = make_site()
    tomorrow(site, "by id").set(countdown=70).delay()
    tomorrow(site, "by stamp", order="7").set(countdown=70).delay()
    tomorrow(site, "kept", order="8").set(countdown=70).delay()
    pausing_worker(site, "-P", "solo")
    tomorrow(site, "new").set(countdown=70).delay()
    site.app.control.revoke(["by id", "new"])
    site.app.control.revoke_by_stamped_headers({"order": "7"})
    until(lambda: waiting(site) == ["kept"] and site.log().count("Discarding revoked task") == 4)
    assert site.log().count("a full search") == 1


@pytest.mark.parametrize("stamp", [None, "7", {"shop": 1, "number": 7}])
def test_a_revocation_does_not_wait_for_the_end_of_the_pause(make_site, stamp):
    """A worker that is killed during the pause would otherwise take the revocation with it."""
    site = make_site()
    tomorrow(site, "reminder 0", order="8").delay()
    stamps = {"order": [stamp]} if stamp else {}
    reminders = [tomorrow(site, f"reminder {number}", **stamps).delay() for number in range(1, 100)]
    pausing_worker(site, "-P", "solo")
    if stamp:
        site.app.control.revoke_by_stamped_headers(stamps)
    else:
        for reminder in reminders:
            reminder.revoke()
    until(lambda: waiting(site) == ["reminder 0"])
    until(lambda: site.log().count("Discarding revoked task: add[reminder") == 99)
    assert site.log().count("a full search") == 1


@pytest.mark.parametrize(("overtakers", "route"), [(1, "direct"), (499, "direct"), (499, "broker")])
def test_a_task_that_commits_after_later_ones_is_found_during_the_pause(
    make_site, overtakers, route
):
    site = make_site("postgres")
    if route == "broker":
        site.serve()
    pausing_worker(site, "-P", "solo")
    commit_late(site, overtakers).revoke()
    until(lambda: "Discarding revoked task: add[late]" in site.log())
    assert site.log().count("a full search") == 1


@pytest.mark.parametrize("route", ["direct", "broker"])
@pytest.mark.parametrize("by", ["id", "stamp"])
def test_a_shutdown_cancels_a_task_that_the_index_has_missed(make_site, by, route):
    site = make_site("postgres")
    if route == "broker":
        site.serve()
    worker = pausing_worker(site, "-P", "solo")
    commit_late(site, 600)
    tomorrow(site, "new", order="7").delay()
    if by == "id":
        site.app.control.revoke(["late", "new"])
    else:
        site.app.control.revoke_by_stamped_headers({"order": "7"})
    until(lambda: "Discarding revoked task: add[new]" in site.log())
    worker.terminate()
    assert worker.wait(PATIENCE_S) == 0
    assert site.mq.stats("celery").total == 600
    assert site.log().count("Discarding revoked task: add[late]") == 1
    assert "may still be scheduled" not in site.log()


@pytest.mark.parametrize(("gone_every", "max_peeks"), [(1, 10), (2, 50)])
def test_revoked_tasks_that_have_left_the_queue_take_few_reads(make_site, gone_every, max_peeks):
    site = make_site()
    for number in range(1000):
        tomorrow(site, f"reminder {number}", order=str(number % gone_every)).delay()
    gone = site.mq.peek("celery", max_messages=1000)[::gone_every]
    tomorrow(site, "last", order="0").delay()
    pausing_worker(site, "-P", "solo")
    until(lambda: "a full search" in site.log())
    for message in gone:
        site.mq.cancel("celery", message.seq_number)
    site.app.control.revoke_by_stamped_headers({"order": "0"})
    until(lambda: "Discarding revoked task: add[last]" in site.log())
    assert site.mq.stats("celery").total == 1000 - len(gone)
    assert site.log().count("<peek>") <= max_peeks


@pytest.mark.parametrize(("kind", "finished"), [("file", ["finished"]), ("postgres", [])])
def test_a_shutdown_does_not_search_again_for_a_revocation_that_is_done(make_site, kind, finished):
    site = make_site(kind)
    reminder = tomorrow(site, "reminder").delay()
    tomorrow(site, "kept").delay()
    worker = pausing_worker(site, "-P", "threads")
    site.app.control.revoke([reminder.id, *finished])
    until(lambda: "Discarding revoked task: add[reminder]" in site.log())
    worker.terminate()
    assert worker.wait(PATIENCE_S) == 0
    assert site.log().count("a full search") == 1
    assert "may still be scheduled" not in site.log()


@pytest.mark.parametrize("revoked", [[], ["late"]])
def test_a_new_worker_causes_a_search_only_if_it_brings_revocations(make_site, revoked):
    site = make_site("postgres")
    worker = pausing_worker(site, "-P", "solo")
    commit_late(site, 600)
    assert site.app.control.inspect(["one@test"], PATIENCE_S).hello("two@test", revoked)
    worker.terminate()
    assert worker.wait(PATIENCE_S) == 0
    assert site.log().count("a full search") == 1 + len(revoked)
    assert site.mq.stats("celery").total == 601 - len(revoked)


@pytest.mark.parametrize("pool", ["prefork", "threads"])
@pytest.mark.parametrize("stop", ["SIGTERM", "SIGQUIT"], ids=["warm", "cold"])
def test_a_shutdown_during_the_pause_serves_all_its_revocations(make_site, stop, pool):
    site = make_site()
    for number in range(100):
        tomorrow(site, f"reminder {number}", order=str(min(number, 1))).delay()
    worker = pausing_worker(site, "-P", pool)
    site.app.control.revoke_by_stamped_headers({"order": "1"})
    site.app.control.broadcast("ping", **CONFIRMED)
    worker.send_signal(getattr(signal, stop))
    worker.wait(PATIENCE_S)
    assert waiting(site) == ["reminder 0"]
    assert site.log().count("Discarding revoked task: add[reminder") == 99


def test_the_pause_ends_before_celery_forgets_a_revocation(make_site):
    """So many tasks overtake the late one that only a full search finds it."""
    site = make_site("postgres")
    (site.folder / "forgetful.py").write_text(
        "from celery.worker import state; state.REVOKE_EXPIRES = 20"
    )
    pausing_worker(site, "-P", "solo", "--include", "slow_search,forgetful")
    commit_late(site, 600).revoke()
    until(lambda: "Discarding revoked task: add[late]" in site.log())
