"""Copying a queue to another database keeps every row, even if the copy is interrupted."""

from __future__ import annotations

import os
import random
import signal
import sqlite3
import traceback
from collections.abc import Callable
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any

import psycopg
import pytest

import mqlite
from contract.test_job_events import emit
from mqlite import testing
from mqlite.clock import ManualClock
from mqlite.engine import migrations
from mqlite.errors import DatabaseLocked, InvalidArgument, MqliteError, SchemaMismatch
from mqlite.requests.activity import Heartbeat
from mqlite.requests.bulk import BulkStep, CallingDelivery
from mqlite.requests.declaring import StoreDeclarations
from mqlite.requests.receiving import Receive
from mqlite.requests.topics import DeclareSubscription
from mqlite.stores import factory
from mqlite.stores.factory import examine_database
from mqlite.stores.postgres import copying as servers
from mqlite.stores.postgres.location import parse_location
from mqlite.stores.sqlite.file import migration_ledger
from mqlite.types.activity import TaskSample, WorkerReport
from mqlite.types.declarations import Declared
from support import postgres
from support.forking import forks

SELECT_TABLES = """
    SELECT name FROM sqlite_master
     WHERE type = 'table' AND name LIKE 'mqlite%' AND name NOT IN ('mqlite_effects', 'mqlite_ledger', 'mqlite_meta')
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "old.db"


def copy(source: str | Path, target: str | Path) -> dict[str, int]:
    return factory.copy_database(str(source), str(target), lambda said: None).rows


def contents(file: Path) -> dict[str, list[tuple[Any, ...]]]:
    """Every row of the queue in a file, and the highest numbers there have been."""
    with closing(sqlite3.connect(file)) as connection:
        names = [name for (name,) in connection.execute(SELECT_TABLES)]
        found = {
            name: sorted(connection.execute(f"SELECT * FROM {name}"), key=repr) for name in names
        }
        numbers = connection.execute(
            "SELECT name, seq FROM sqlite_sequence WHERE name <> 'mqlite_effects' AND seq > 0"
        )
        return found | {"": sorted(numbers)}


def fill(database: str | Path, clock: ManualClock) -> list[mqlite.Message]:
    """Something in every table, messages in every state and kind of line; answers two that are locked
    and one that is done."""
    with mqlite.open(database, clock=clock) as mq:
        samples = [TaskSample(queue="plain", task="é", succeeded=1, snoozed=1)]
        mq.do(Heartbeat(worker=WorkerReport(id="w", host="é"), batch=1, samples=samples))
        mq.set_value("key", b"\x00value", ttl="1d")
        mq.append_item("list", "item")
        mq.create_queue("jobs")
        mq.do(StoreDeclarations(declarations=[Declared("task", "é", "jobs")]))
        limit = mqlite.limit("key", concurrency=1, rate=5)
        mq.enqueue_batch(mqlite.chain(*(mqlite.job("jobs", limit=limit) for _ in range(3))))
        emit(mq, first := mq.receive("jobs")[0], "é", ids=["é"], steps=["é"])
        first.complete(result={"done": 1})
        mq.create_queue("failing")
        mq.enqueue_batch(mqlite.chain(*(mqlite.job("failing", "x" * 5000) for _ in range(2))))
        mq.receive("failing")[0].reject()
        mq.create_queue("tenants")
        shared = mqlite.limit("shared", rate=1, per="1h", share="é")
        steps = [mqlite.job("tenants", limit=shared) for _ in range(4)]
        mq.enqueue_batch(mqlite.chain(steps, on_cancel=mqlite.job("tenants")))
        mq.create_schedule("shared", cron="0 * * * *", job=mqlite.job("tenants", limit=shared))
        mq.set_limit("shared", rate=1, per="1m")
        mq.cancel_job(mq.receive("tenants")[0].job_id)
        mq.create_queue("pages", keep_leases=True)
        tokens = mqlite.limit("tokens", quota=10, cost=6, share="é")
        mq.enqueue_batch([mqlite.job("pages", limit=tokens) for _ in range(2)])
        mq.create_schedule("tokens", cron="0 * * * *", job=mqlite.job("pages", limit=tokens))
        mq.set_limit("tokens", quota=9)
        [page] = mq.receive("pages")
        caller = CallingDelivery(
            queue="pages", seq_number=page.seq_number, lock_token=page.lock_token
        )
        mq.do(BulkStep(action="delete", erase=True, properties={"t": "x"}, callers=[caller]))
        mq.pause_task("held")
        mq.pause_property("tenant", "é")
        mq.set_limit("overridden", concurrency=2)
        paused = mq.enqueue("failing", subject="held", properties={"tenant": "é"})
        mq.update_job(paused, priority=1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("mqlite.engine.activity.finished_counts.MIN_STORED_JOBS", 0)
            mq.task_stats(fresh=True)
        mq.create_queue("preferred")
        mq.signal_job(mq.enqueue("preferred", limit=limit), "approved", {"by": "é"})
        # The claim leaves the slot to the other queue, which takes a follow-up.
        mq.do(Receive(queue="jobs", served_queues=["preferred", "jobs"], strict_order=True))
        mq.create_queue("plain", keep_leases=True, lock_duration="1h", dedup_window="1h")
        mq.create_queue("kept", retain_completed="1d", retry_initial_delay="1s", retry_jitter=0.25)
        mq.create_queue("groups", ordering_mode="group_fifo", default_ttl="1d")
        mq.create_queue("blocking", block_on_dead_letter=True)
        mq.create_queue("strict", ordering_mode="strict_fifo", claim_order="due_time")
        mq.subscribe("events", "all")
        mq.subscribe("events", "eu", expr='subject startsWith "eu"')
        mq.pause_queue("eu")
        mq.publish("events", "published", idempotency_key="once", subject="eu.x")
        mq.subscribe("deleted", "with what it holds")
        mq.send("deleted", "x")
        mq.delete_topic("deleted", discard_messages=True)
        mq.create_topic("retaining", retain="1d")
        mq.send("retaining", "early")
        mq.subscribe("retaining", "replayed", since="1h")
        mq.update_queue("replayed", dedup_window="1h")
        mq.send("retaining", "keyed", message_id="keyed")
        mq.replay("replayed", since="1h")
        mq.do(DeclareSubscription(topic="retaining", name="canceled", since_ms=0, only_record=True))
        mq.cancel_replay("canceled")
        mq.create_schedule("hourly", queue="kept", cron="0 * * * *", body="tick")
        mq.run_schedule("hourly")
        mq.create_key("ab" * 16, name="worker", permissions=["listen"])
        mq.create_key("cd" * 16, name="billing", permissions=["listen"], queues=["plain"])
        mq.send("plain", "x" * 5000, message_id="large", properties={"k": "\u00e9\U0001f600"})
        mq.send_batch("plain", [str(number) for number in range(9)])
        held, again, done, deferred, rejected = mq.receive("plain", max_messages=5, attempt_id="a")
        done.complete()
        deferred.defer()
        rejected.reject("no", "really")
        mq.send("plain", "later", at="1h")
        mq.send_batch("kept", ["a", "b"])
        mq.receive("kept")[0].complete()
        mq.receive("kept")[0].abandon(error="it broke")
        for queue in ("groups", "strict"):
            messages = [mqlite.OutMessage(body=b"%d" % n, group_id=f"g{n % 2}") for n in range(6)]
            mq.send_batch(queue, messages)
            mq.receive(queue)[0].defer()
        mq.cancel("plain", mq.send("plain", "the highest number"), force=True)
        return [held, again, done]


@pytest.mark.slow
def test_a_copy_to_postgresql_and_back_keeps_every_row(file: Path, clock: ManualClock) -> None:
    held, again, done = fill(file, clock)
    before = file.read_bytes()
    server, back = postgres.fresh_schema(), file.with_name("new.db")
    counts = copy(file, server)
    assert 0 not in counts.values()  # a new table needs its rows in `fill`
    assert copy(server, back) == counts
    assert contents(back) == contents(file)
    assert file.read_bytes() == before
    assert [examine_database(str(each)).problems for each in (server, back)] == [[], []]
    for database in (server, str(back)):
        with mqlite.open(database, clock=clock) as mq:
            mq.complete("plain", held.seq_number, held.lock_token)
            mq.complete("plain", done.seq_number, done.lock_token)  # as it was before
            assert mq.renew("plain", again.seq_number, again.lock_token).ok
            assert mq.send("plain", "x" * 5000, message_id="large") == held.seq_number
            last = dict(contents(file)[""])["mqlite_messages"]
            assert mq.send("plain", "new") == last + 1


@pytest.mark.slow
@pytest.mark.parametrize("way", ["to a server", "from a server", "between files"])
@forks
def test_a_copy_resumes_after_being_killed_at_any_point(
    way: str, file: Path, clock: ManualClock
) -> None:
    fill(file, clock)
    with mqlite.open(file, clock=clock) as mq:
        mq.send_batch("plain", [b"%d" % number for number in range(4000)])
    source: str | Path = file
    target: str | Path = file.with_name("new.db")
    if way == "from a server":
        source = postgres.fresh_schema()
        copy(file, source)
    elif way == "to a server":
        target = postgres.fresh_schema()
    random_ = random.Random(7)
    longest, killed = 0.05, 0
    while _killed(lambda: copy(source, target), random_.uniform(0.01, longest)):
        longest *= 1.5
        killed += 1
    assert killed
    end = target
    if way == "to a server":
        copy(target, end := file.with_name("new.db"))
    assert contents(Path(end)) == contents(file)


def _killed(work: Callable[[], object], after_s: float) -> bool:
    """Do it in a process that the system ends after so long; whether that came first."""
    if not (child := os.fork()):
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.setitimer(signal.ITIMER_REAL, after_s)
        try:
            work()
            os._exit(0)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) in (0, -signal.SIGALRM)
    return status != 0


class Broken(Exception):
    pass


def break_off(source: str | Path, target: str | Path, at: str) -> None:
    """Begin a copy, and end it when it says this."""

    def tell(said: str) -> None:
        if at in said:
            raise Broken

    with pytest.raises(Broken):
        factory.copy_database(str(source), str(target), tell)


@pytest.fixture(params=["file", "server"])
def target(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return str(tmp_path / "new.db") if request.param == "file" else postgres.fresh_schema()


def joinable(database: str) -> Any:
    """An application's own connection."""
    if not database.startswith("postgresql"):
        return sqlite3.connect(database)
    return psycopg.connect(**parse_location(database).parameters)


@pytest.mark.costly
def test_an_unfinished_copy_cannot_be_used_as_a_queue(
    file: Path, target: str, clock: ManualClock
) -> None:
    fill(file, clock)
    break_off(file, target, "comparing mqlite_runs")
    for use in (
        mqlite.open,
        examine_database,
        lambda queue: copy(queue, file.with_name("third.db")),
    ):
        with pytest.raises(SchemaMismatch, match="an unfinished copy"):
            use(target)
    on_server = target.startswith("postgresql")
    schema = parse_location(target).schema if on_server else "public"
    with (
        closing(joinable(target)) as connection,
        pytest.raises(SchemaMismatch, match="unfinished"),
    ):
        mqlite.outbox(connection, schema=schema).send("plain", "x")
    other = file.with_name("other.db")
    mqlite.open(other).close()
    with pytest.raises(InvalidArgument, match=r"unfinished copy of .*old\.db"):
        copy(other, target)
    copy(file, target)
    mqlite.open(target).close()


@pytest.mark.costly
def test_a_resumed_copy_includes_changes_to_the_source(
    file: Path, target: str, clock: ManualClock
) -> None:
    held, _, _ = fill(file, clock)
    break_off(file, target, "comparing mqlite_finished")
    with mqlite.open(file, clock=clock) as mq:
        mq.complete("plain", held.seq_number, held.lock_token)
        mq.subscribe("events", "late")
    counts = copy(file, target)
    copy(target, file.with_name("back.db"))
    assert contents(file.with_name("back.db")) == contents(file)
    assert counts["mqlite_subscriptions"] == 5


def test_a_queue_is_not_copied_over_another(file: Path, target: str, clock: ManualClock) -> None:
    fill(file, clock)
    with mqlite.open(target, clock=clock) as mq:
        mq.create_queue("here")
    with pytest.raises(InvalidArgument, match="has a queue already"):
        copy(file, target)
    with mqlite.open(target, clock=clock) as mq:
        assert [queue.name for queue in mq.list_queues()] == ["here"]


def test_a_database_in_use_is_refused_as_source_or_target(
    file: Path, target: str, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(servers, "_DISCONNECT_WAIT_S", 0.1)
    mqlite.open(file, clock=clock).close()
    with mqlite.open(target, clock=clock) as mq:
        mq.create_queue("q")
        for pair in ((target, file), (file, target)):
            with pytest.raises(DatabaseLocked, match=r"already open|in use"):
                copy(*pair)
    with pytest.raises(DatabaseLocked):
        copy(target, target)


@pytest.mark.parametrize("kind", ["file", "server"])
def test_the_source_is_locked_against_writes_during_a_copy(
    kind: str, file: Path, clock: ManualClock
) -> None:
    """Not even an application that does so without owning it."""
    source = str(file) if kind == "file" else postgres.fresh_schema()
    with mqlite.open(source, clock=clock) as mq:
        mq.create_queue("q")
    refused: list[str] = []

    def write(said: str) -> None:
        change = "UPDATE mqlite_queues SET paused = 1"
        try:
            if kind == "file":
                with closing(sqlite3.connect(file, timeout=0)) as connection, connection:
                    connection.execute(change)
            else:
                postgres.rows(f"{source}&options=-clock_timeout%3D50", change)
        except (sqlite3.OperationalError, psycopg.errors.LockNotAvailable) as error:
            refused.append(said + str(error))

    factory.copy_database(source, str(file.with_name("new.db")), write)
    assert len(refused) > 2
    with mqlite.open(source, clock=clock) as mq:
        assert not mq.list_queues()[0].paused


@pytest.mark.slow
def test_a_row_that_postgresql_cannot_store_is_named(file: Path, clock: ManualClock) -> None:
    server = postgres.fresh_schema()
    with mqlite.open(file, clock=clock) as mq:
        mq.create_queue("q")
        mq.send_batch("q", ["x"] * 100)
        bad = mq.send("q", "x", subject="a\0b")
        mq.send("q", "x", group_id=random.Random(7).randbytes(4000).hex())  # of any length
        mq.send_batch("q", ["x"] * 100)
    with pytest.raises(InvalidArgument, match=f"mqlite_messages, seq {bad}: .*NUL"):
        copy(file, server)
    with mqlite.open(file, clock=clock) as mq:
        mq.cancel("q", bad, force=True)
    assert copy(file, server)["mqlite_messages"] == 201


def test_text_that_is_not_utf_8_is_named_and_not_shown(file: Path, clock: ManualClock) -> None:
    with mqlite.open(file, clock=clock) as mq:
        mq.create_queue("q")
        mq.send_batch("q", ["x"] * 3)
    with closing(sqlite3.connect(file)) as connection, connection:
        connection.execute(
            "UPDATE mqlite_messages SET subject = CAST(x'73656372657400ff' AS TEXT) WHERE seq = 3"
        )
    with pytest.raises(InvalidArgument, match="not UTF-8 behind mqlite_messages, seq 2") as refused:
        copy(file, file.with_name("new.db"))
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize("what", ["missing", "empty", "from an earlier version"])
def test_an_invalid_source_creates_no_target(
    what: str, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if what == "empty":
        file.touch()
    elif what != "missing":
        every = migrations.load_migrations()
        with monkeypatch.context() as before, closing(sqlite3.connect(file)) as connection:
            before.setattr(migrations, "load_migrations", lambda: every[:15])
            migration_ledger.apply_missing_migrations(connection, now=0)
    with pytest.raises(MqliteError, match=r"does not exist|holds no queue|mqlite migrate"):
        copy(file, file.with_name("new.db"))
    assert not file.with_name("new.db").exists()


@pytest.mark.slow
def test_a_copied_job_continues_with_the_types_of_its_values(file: Path) -> None:
    row = {7: Decimal("1.50")}

    def price(argument):
        stored = mqlite.current_task().step("read", lambda: argument)
        mqlite.current_task().wait_signal("approved")
        return [argument, stored]

    def work(database, action):
        with mqlite.open(database) as mq:
            app = mqlite.App(mq)
            task = app.task(price, name="price")
            app.prepare()
            job = action(task)
            testing.work(mq, app._build_workers())
            return job.status().state == "completed" and job.result(0)

    def approve(task):
        job = task.get_job("order")
        job.signal("approved")
        return job

    assert not work(file, lambda task: task.using(id="order").enqueue(row))
    copy(file, server := postgres.fresh_schema())
    assert work(server, approve) == [row, row]
    copy(server, back := file.with_name("back.db"))
    assert work(back, lambda task: task.get_job("order")) == [row, row]
