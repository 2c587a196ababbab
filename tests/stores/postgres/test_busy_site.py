"""Every operation finishes on a busy site, and fails none of its transactions. `-rP` shows the
longest stall that each has caused."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from time import sleep

import msgspec
import pytest

import mqlite
from mqlite import cli
from mqlite.engine.admin import replays as engine_replays
from mqlite.engine.maintenance import sweeps
from mqlite.engine.maintenance.retention import DeadLetterLimits
from mqlite.requests import (
    activity,
    controls,
    events,
    receiving,
    replays,
    resumable,
    settling,
    topics,
)
from mqlite.requests.declaring import StoreDeclarations
from mqlite.stores.postgres.locking import blockers
from mqlite.stores.postgres.notifications import wakeups
from mqlite.types.activity import AttemptReport, WorkerReport
from mqlite.types.declarations import Declared
from mqlite.types.job_events import NewEvent
from mqlite.wire.contract import READ, RPCS
from plans.calls import lease_of
from support import postgres
from support.busy_site import GROUPS, BusySite
from support.patience import eventually
from support.pooler import pooler

pytestmark = pytest.mark.realtime


@pytest.fixture(params=["direct", "pgbouncer"])
def site(request):
    url = postgres.fresh_schema()
    if request.param == "direct":
        yield BusySite(url)
        return
    with pooler(40) as pooled:
        yield BusySite(f"{pooled}schema={url.rpartition('schema=')[2]}")


def report(site):
    for name, seconds in site.longest_stalls().items():
        print(f"{seconds:5.2f} s  {name}")


def take(mq, queue="own"):
    [message] = mq.receive(queue, wait=20)
    return message


def use_messages(mq):
    mq.create_queue("own")
    mq.send_batch("own", ["x"] * 6)
    take(mq).complete()
    take(mq).abandon()
    mq.release("own", *take(mq).lease)
    mq.release_batch("own", [take(mq)])
    mq.do(settling.SettleBatch(queue="own", releases=[settling.Release(**lease_of(take(mq)))]))
    (deferred := take(mq)).defer()
    [held] = mq.receive_deferred("own", [deferred.seq_number])
    mq.do(receiving.ReceiveDeferred(queue="own", seq_numbers=[held.seq_number]))
    mq.do(settling.Renew(**lease_of(held)))
    mq.renew_batch("own", [held])
    mq.complete_batch("own", [held])
    (corrected := take(mq)).defer()
    mq.update_message("own", corrected.seq_number, body="corrected")
    mq.receive_deferred("own", [corrected.seq_number])[0].abandon()
    for action in mq.redrive, mq.purge:
        take(mq).reject()
        action("own")
    mq.do(receiving.Receive(queue="own", receive_attempt_id="lost"))
    mq.do(receiving.CancelReceive(queue="own", receive_attempt_id="lost"))
    first, second = mq.send_batch("own", ["x", "y"], delay="1h")
    mq.cancel("own", first)
    mq.deliver_now("own", [second])
    mq.cancel("own", second, force=True)
    mq.delete_matching(queue="own")


def use_jobs(mq):
    job = mq.enqueue("own", "{}", subject="t", limit=mqlite.limit("key", concurrency=5))
    mq.update_job(job, priority=1)
    take(mq).reject()
    mq.retry_job(job)
    lease = lease_of(message := take(mq))
    message.report_progress(0.5)
    mq.do(resumable.SaveCheckpoint(**lease, kind="step", name="a"))
    mq.do(resumable.SaveStepErrors(**lease))
    mq.do(resumable.ConfirmSteps(**lease, names=["a"]))
    mq.do(resumable.GiveBackFailures(**lease, step="a", total=1))
    mq.do(events.SaveEvents(**lease, run_id=1, attempt=1, events=[NewEvent(msgspec.Raw(b"1"))]))
    mq.do(
        activity.SaveSnapshot(
            seq_number=message.seq_number, lock_token=message.lock_token, attempt=AttemptReport()
        )
    )
    mq.do(controls.ReportCost.for_message(message.queue, message, 5))
    mq.do(controls.PauseOwnLimit(**lease, pause_ms=1))
    mq.do(resumable.Park(**lease, kind="wait", name="go"))
    mq.signal_job(job, "go")
    mq.do(resumable.Gather(**lease_of(take(mq)), name="parts", jobs=[mqlite.job("own", id="part")]))
    mq.cancel_job(job)
    mq.rerun_job(job)
    mq.pause_task("t")
    mq.resume_task("t")
    mq.pause_property("tenant", "acme")
    mq.resume_property("tenant", "acme")
    mq.set_limit("key", concurrency=1)
    mq.reset_limit("key")
    mq.do(activity.Heartbeat(worker=WorkerReport(id="w")))
    mq.do(activity.DrainWorker(id="w"))


def administer(mq):
    """What is harmless applies to the site's own queues and topic."""
    mq.pause_queue("mail")
    mq.resume_queue("mail")
    mq.update_queue("mail", lock_duration="1m")
    mq.pause_topic("orders")
    mq.resume_topic("orders")
    mq.create_topic("orders", retain="12h")
    mq.cancel_message("orders", mq.publish("orders", "x", delay="1h").message_id)
    mq.create_schedule("daily", queue="mail", cron="0 0 * * *")
    mq.update_schedule("daily", cron="0 1 * * *")
    for action in mq.pause_schedule, mq.resume_schedule, mq.run_schedule, mq.delete_schedule:
        action("daily")
    mq.set_value("value", b"x")
    yearly = {"schedule": {"queue": "mail", "config": {"name": "yearly", "cron": "0 0 1 1 *"}}}
    mq.do(StoreDeclarations(declarations=[Declared("cron", "yearly", "mail", yearly)]))
    mq.delete_schedule("yearly")
    mq.broadcast("channel", 1)
    mq.append_item("list", b"x", id="1")
    mq.delete_values(["value", "list"])
    mq.revoke_key(mq.create_key("0" * 32, name="k", permissions=["send"]).key.id)
    mq.delete_matching(queue="own")
    mq.subscribe("orders", "brief", lifetime="1ms")
    mq.subscribe("orders", "named")
    mq.do(topics.DeleteSubscription(topic="orders", name="named", force=True))
    mq.update_queue("own", ordering_mode="strict_fifo", block_on_dead_letter=True)
    mq.update_queue("own", block_on_dead_letter=False)
    mq.delete_queue("own", discard_messages=True)


def use_replays(mq):
    mq.subscribe("orders", "search", since="1h")
    mq.create_topic("large", retain="1h")
    mq.do(topics.DeclareSubscription(topic="large", name="copy", expr="false"))
    mq.publish_batch("large", ["x"] * 5000)
    mq.subscribe("large", "copy")
    assert mq.do(replays.Replay(queue="copy", since_ms=0)).cursor
    mq.cancel_replay("copy")
    mq.unsubscribe("large", "copy")
    mq.delete_topic("large", discard_messages=True)


@pytest.mark.filterwarnings("ignore:.*has an id of its own")
def test_every_operation_finishes(site, monkeypatch):
    def measured_do(handle, request):
        if threading.current_thread() is not tester:
            return do(handle, request)
        with site.measuring(type(request).__name__):
            return do(handle, request)

    do, tester = mqlite.Embedded.do, threading.current_thread()
    monkeypatch.setattr(mqlite.Embedded, "do", measured_do)
    # Maintenance could otherwise finish the replay that `use_replays` wants to cancel.
    finish_replays = engine_replays.finish_all
    monkeypatch.setattr(engine_replays, "finish_all", lambda: iter(()))
    with site.running(), mqlite.open(site.url) as mq:
        for use in use_messages, use_jobs, administer, use_replays:
            use(mq)
        monkeypatch.setattr(engine_replays, "finish_all", finish_replays)
        for each in sweeps.build_passes(DeadLetterLimits(max_count=1), 1):
            with site.measuring(f"the pass {each.name}"):
                mq.core.run_plan(each.create_plan())
        for command in "migrate", "doctor", "doctor --repair", "vacuum":
            with site.measuring(f"mqlite {command}"):
                assert cli.main([*command.split(), "--db", site.url]) == 0
    report(site)
    changing = {rpc.request_type.__name__ for rpc in RPCS if rpc.safety is not READ}
    assert sorted(changing - site.longest_stalls().keys()) == []
    with mqlite.open(site.url) as mq:
        late = [take_and_complete(mq) for _ in site.published]
        assert mq.stats("search").total == 0
    for group in GROUPS:
        assert [each for each in late if group in each] == [
            each for each in site.published if group in each
        ]


def take_and_complete(mq):
    (message := take(mq, "search")).complete()
    return message.text


@contextmanager
def open_transaction(site):
    connection, get_outbox = site.connect()
    with connection, connection.transaction():
        get_outbox().send("mail", "held")
        [(pid,)] = connection.execute("SELECT pg_backend_pid()")
        yield pid, get_outbox


@pytest.mark.parametrize("is_start_hidden", [False, True])
def test_a_transaction_that_stays_open_is_named_and_stalls_the_site_only_once(
    monkeypatch, is_start_hidden
):
    site, read_ages = BusySite(postgres.fresh_schema()), blockers.writer_ages
    if is_start_hidden:
        monkeypatch.setattr(
            blockers, "writer_ages", lambda *given: dict.fromkeys(read_ages(*given), 0)
        )
    waiting = "SELECT 1 FROM pg_locks WHERE relation = 'mqlite_catalog'::regclass AND NOT granted"
    with (
        mqlite.open(site.url) as mq,
        open_transaction(site) as (pid, _),
        ThreadPoolExecutor() as pool,
    ):
        for is_first in True, False:
            deletion, has_stalled = pool.submit(mq.delete_queue, "tasks"), False
            while not deletion.done():
                has_stalled |= bool(postgres.rows(site.url, waiting))
                sleep(0.02)
            assert f"process {pid} " in str(deletion.exception())
            assert has_stalled == is_first


def test_a_late_subscription_that_waits_delays_no_handler_and_can_be_unsubscribed(site, caplog):
    workers, seen = mqlite.Workers(), []
    workers.worker("tasks")(lambda message: seen.append(message.text))
    workers.subscriber("orders", "search", since="1h")(lambda message: seen.append(message.text))
    with mqlite.open(site.url) as mq, ThreadPoolExecutor() as pool:
        mq.publish("orders", "history")
        mq.send("tasks", "other")
        try:
            with open_transaction(site) as (pid, _):
                running = pool.submit(workers.run, mq, handle_signals=False)
                eventually(lambda: seen and f"process {pid} " in caplog.text)
                mq.do(topics.DeclareSubscription(topic="orders", name="wrong", since_ms=0))
                mq.unsubscribe("orders", "wrong")
            eventually(lambda: seen == ["other", "history"])
        finally:
            workers.stop()
        running.result()
        assert ".failure" not in caplog.text
        assert "wrong" not in [each.name for each in mq.list_queues()]


def test_a_group_ends_on_the_event_of_a_publisher_that_had_to_wait():
    site = BusySite(postgres.fresh_schema())

    def cancel_order():
        with open_transaction(site) as (_, get_outbox):
            get_outbox().publish("orders", "canceled", group_id="ada")

    with mqlite.open(site.url) as mq, ThreadPoolExecutor() as pool:
        with open_transaction(site) as (pid, get_outbox):
            get_outbox().publish("orders", "placed", group_id="ada")
            other = pool.submit(cancel_order)
            eventually(
                lambda: postgres.rows(
                    site.url, f"SELECT 1 FROM pg_locks WHERE {pid} = ANY (pg_blocking_pids(pid))"
                )
            )
            sleep(0.1)
            since = datetime.now(UTC)
            sleep(0.1)
            get_outbox().publish("orders", "paid", group_id="ada")
        other.result()
        mq.subscribe("orders", "search", since=since)
        assert [each.text for each in mq.peek("search")] == ["paid", "canceled"]


@pytest.mark.realtime
def test_a_jobs_events_need_no_full_poll(site, monkeypatch):
    monkeypatch.setattr(
        wakeups.Wakeups,
        "_poll",
        lambda self, connection: self._poller.poll(connection, full_poll_interval_s=float("nan")),
    )
    with mqlite.open(site.url) as mq, mqlite.open(site.url) as reader, ThreadPoolExecutor() as pool:
        job = mq.enqueue("tasks")
        lease = lease_of(take(mq, "tasks"))
        read = pool.submit(reader.do, events.ReadEvents(id=job.id, wait_time_ms=20_000))
        sleep(3)
        mq.do(events.SaveEvents(**lease, run_id=1, attempt=1, events=[NewEvent(msgspec.Raw(b"7"))]))
        assert [each.value for each in read.result(10).events] == [7]
