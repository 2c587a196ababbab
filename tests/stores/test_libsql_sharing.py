"""Several processes on one libSQL database. A handle has a store of its own, so it stands for a process."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import mqlite
from mqlite.cli import main
from mqlite.clock import ManualClock
from mqlite.engine import migrations
from mqlite.engine.effects import WakeWaiters
from mqlite.engine.migrations import load_migrations
from mqlite.stores.libsql import signals, watcher
from support import insight, libsql
from support.libsql import HranaServer
from support.patience import PATIENCE_S, eventually, start

from .test_copying import copy

pytestmark = pytest.mark.slow
Open = Callable[..., mqlite.Embedded]


@pytest.fixture
def server(path: Path) -> Iterator[HranaServer]:
    with libsql.sqlite_server(path) as server:
        yield server


@pytest.fixture
def process(server: HranaServer) -> Iterator[Open]:
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(mqlite.open(server.url, **options))


@pytest.fixture
def pair(process: Open, clock: ManualClock) -> tuple[mqlite.Embedded, mqlite.Embedded]:
    """Without background threads, so that only an operation itself can notice a change."""
    one, other = process(clock=clock), process(clock=clock)
    one.create_queue("q")
    one.send("q", "first")
    return one, other


def test_a_process_ends_only_its_own_leases(pair, process: Open, clock: ManualClock):
    one, other = pair
    one.send("q", "second")
    [held], _ = one.receive("q"), other.receive("q")
    assert process(clock=clock).receive("q") == []
    other.close()
    assert [each.text for each in one.receive("q", max_messages=2)] == ["second"]
    held.complete()


def test_a_command_settles_what_another_has_received(pair, server: HranaServer):
    def command(*words: str) -> str:
        environment = os.environ | {"MQLITE_DB": server.url}
        return subprocess.check_output([sys.executable, "-m", "mqlite", *words], env=environment)

    command("receive", "q", "--no-ack")
    [(token,)] = libsql.rows(server.url, "SELECT lock_token FROM mqlite_messages")
    command("complete", "q", "1", token)
    assert pair[0].stats("q").total == 0


def test_changed_queues_take_effect_in_the_next_operation(pair):
    one, other = pair
    other.pause_queue("q")
    assert one.receive("q") == []
    other.resume_queue("q")
    one.receive("q")[0].complete()
    other.create_queue("q", ordering_mode="group_fifo")
    with pytest.raises(mqlite.GroupRequired):
        one.send("q", "no group")
    other.create_queue("q", ordering_mode="standard")
    one.send("q", "no group")
    other.delete_queue("q", discard_messages=True)
    with pytest.raises(mqlite.NotFound):
        one.stats("q")
    with pytest.raises(mqlite.NotFound):
        one.send("q", "lost")
    other.create_queue("q")
    one.send("q", "kept")
    other.delete_queue("q", discard_messages=True)
    other.create_queue("q")
    with one.transaction() as tx:
        tx.send("q", "in a transaction")
    assert [each.text for each in other.peek("q")] == ["in a transaction"]


def test_changed_subscriptions_take_effect_in_the_next_send(pair):
    one, other = pair
    one.subscribe("news", "a")
    one.send("news", "1")
    other.subscribe("news", "b")
    one.send("news", "2")
    other.subscribe("news", "a", expr='subject == "x"')
    one.publish("news", "3")
    assert [[each.text for each in other.peek(name)] for name in "ab"] == [["1", "2"], ["2", "3"]]


def test_the_second_transaction_of_a_settlement_checks_names_again(pair, server: HranaServer):
    def retain(_: bytes) -> None:
        server.interfere = lambda _: None
        other.create_queue("q", retain_completed="1h")

    one, other = pair
    one.receive("q")[0].complete()
    one.send("q", "x", group_id="not completed by the first transaction")
    [message] = one.receive("q")
    server.interfere = retain
    message.complete()
    assert libsql.rows(server.url, "SELECT seq FROM mqlite_finished") == [(message.seq_number,)]


def test_processes_may_open_an_empty_database_together(server: HranaServer, process: Open):
    def migrate_first(_: bytes) -> None:
        server.interfere = lambda _: None
        process(clock=ManualClock())

    server.interfere = migrate_first
    late = process(clock=ManualClock())
    assert (late.core.store.applied_migrations, late.examine()) == ((), [])


def test_a_process_stops_once_a_newer_version_has_migrated(pair, server: HranaServer):
    newer = "INSERT INTO mqlite_ledger VALUES (?, 'newer', '', 0)"
    libsql.rows(server.url, newer, len(load_migrations()) + 1)
    for mq in pair:
        with pytest.raises(mqlite.SchemaMismatch, match="upgrade this process"):
            mq.send("q", "never")
        with pytest.raises(mqlite.SchemaMismatch), mq.transaction():
            pass
    assert libsql.rows(server.url, "SELECT count(*) FROM mqlite_messages") == [(1,)]


@pytest.mark.parametrize("started", [libsql.sqlite_server, libsql.turso_server])
def test_waiting_callers_are_woken_by_other_processes(started, path: Path):
    """A waiter is used directly, because a long poll would also find the change when it ends."""

    def wakes(channel: int, change: Callable[[], object]) -> None:
        with insight.add_receiver(one.core.store.waiters, channel) as place:
            change()
            eventually(lambda: place.woken)

    def noticed() -> bool:
        return (
            one.core.store.name_cache.latest.catalog_version
            == other.core.store.name_cache.latest.catalog_version
        )

    with started(path) as server, mqlite.open(server.url) as other:
        other.create_queue("q")
        with mqlite.open(server.url) as one:
            one.core.store.start()
            eventually(noticed)
            wakes(1, lambda: other.pause_queue("q"))
            other.resume_queue("q")
            eventually(noticed)
            waiting = start(one.receive, "q", wait="20s")
            job = other.enqueue("q")
            [message] = waiting.result()
            wakes(WakeWaiters.for_name("queue q", rare=True).channel, lambda: other.cancel_job(job))
            wakes(WakeWaiters.for_name("value k").channel, lambda: other.set_value("k", "v"))
            job = other.enqueue("q")
            [message] = other.receive("q")
            wakes(WakeWaiters.for_name(f"job {job.id}").channel, message.complete)
            wakes(1, lambda: other.send("q", "x"))


def test_signals_that_are_no_longer_kept_wake_every_caller(pair, server: HranaServer):
    def record(channels: range) -> set[int] | None:
        [query] = signals.queries_to_record_signals([WakeWaiters(each) for each in channels])
        libsql.rows(server.url, query.sql, *query.params)
        query = reader.query()
        return reader.read(libsql.rows(server.url, query.sql, *query.params))

    reader = signals.SignalReader()
    for first, number in enumerate(
        (1, signals.MAX_KEPT_SIGNALS, 3, signals.MAX_KEPT_SIGNALS + 1, 2)
    ):
        channels = range(
            WakeWaiters.FIRST_CHANNEL + first, WakeWaiters.FIRST_CHANNEL + first + number
        )
        assert record(channels) == ({*channels} if number <= signals.MAX_KEPT_SIGNALS else None)


@pytest.mark.realtime
def test_work_of_a_process_that_has_ended_falls_due(process: Open):
    stays = process()
    for name in ("delayed", "leased", "expiring", "cron", "limited"):
        stays.create_queue(name, lock_duration="1s" if name == "leased" else "1m")
    stays.receive("delayed")
    gone = process(clock=ManualClock(time.time_ns() // 1_000_000 - 60_000), visit=True)
    gone.send("delayed", "x", delay="1s")
    gone.send("expiring", "x", ttl="1s")
    gone.create_schedule("each", queue="cron", cron="* * * * *")
    for _ in range(2):
        gone.enqueue("limited", limit=mqlite.limit("key", rate=1, per="1s"))
    gone.send("leased", "x")
    gone.receive("leased")
    gone.receive("limited")[0].complete()
    gone.close()
    for name in ("delayed", "leased", "cron", "limited"):
        assert stays.receive(name, wait="20s"), name  # the passes alone would take a minute
    eventually(lambda: stays.stats("expiring").dead_lettered, 20)


def test_a_wrong_clock_takes_no_lease(process: Open, monkeypatch: pytest.MonkeyPatch):
    """Neither one that was wrong from the start, nor one that jumps."""
    early = process()
    early.create_queue("q", lock_duration="10m")
    early.send("q", "x")
    [held] = early.receive("q")
    wall = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: wall() + 3600 * 10**9)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 10**9)
    for mq in (early, process()):
        mq.maintain()
        assert mq.receive("q") == []
        assert abs(mq.clock.now() - wall() // 10**6) < PATIENCE_S * 1000
    held.complete()


def test_an_idle_poll_costs_the_same_for_any_number_of_queues_and_messages(pair, path: Path):
    def instructions(queues: int) -> int:
        counted: list[None] = []
        with closing(sqlite3.connect(path)) as connection:
            connection.execute("SELECT 1 FROM mqlite_meta").fetchall()
            connection.set_progress_handler(lambda: counted.append(None), 1)
            ids = [*range(2, queues + 2)]
            assert not connection.execute(
                watcher.SELECT_READY_QUEUES, (2, ids[-1], str(ids))
            ).fetchall()
            connection.execute(watcher.SELECT_DUE_TIMES.sql).fetchall()
        return len(counted)

    def fill(queues: range) -> None:
        for number in queues:
            mq.create_queue(f"q{number}")
            mq.send_batch(f"q{number}", ["x"] * 2, ttl="1h")
            mq.receive(f"q{number}", max_messages=2)
            mq.send(f"q{number}", "x", delay="1h")
            mq.send("q", "for another receiver")

    mq = pair[0]
    fill(range(1))
    few = instructions(1)
    fill(range(1, 20))
    assert instructions(20) == few


def test_a_database_with_a_running_worker_is_not_copied(process: Open, server, tmp_path: Path):
    mq, workers = process(), mqlite.Workers()
    mq.create_queue("q")
    workers.worker("q")(print)
    running = start(workers.run, mq)
    eventually(mq.list_workers)
    with pytest.raises(mqlite.DatabaseLocked, match="a worker is running"):
        copy(server.url, tmp_path / "copy.db")
    workers.stop()
    running.result()
    mq.close()
    assert copy(server.url, tmp_path / "copy.db")["mqlite_queues"] == 1


def test_doctor_neither_creates_nor_upgrades_the_schema(
    server: HranaServer, process: Open, monkeypatch: pytest.MonkeyPatch, capsys, caplog
):
    doctor = ["doctor", "--db", server.url]
    assert main(doctor) == 1
    assert "holds no queue" in capsys.readouterr().err
    with monkeypatch.context() as older:
        older.setattr(migrations, "load_migrations", lambda: load_migrations()[:12])
        process(visit=True).close()
    assert main(doctor) == 1
    assert "run `mqlite migrate`" in capsys.readouterr().err
    assert libsql.rows(server.url, "SELECT count(*) FROM mqlite_ledger") == [(12,)]
    assert main(["migrate", "--db", server.url]) == 0
    mq = process()
    assert "was upgraded from migration 12" in caplog.text
    mq.create_queue("q")
    mq.send("q", "x", group_id="g")
    libsql.rows(server.url, "UPDATE mqlite_messages SET head = 0")
    assert main(doctor) == 1
    assert "a FIFO group has no head" in capsys.readouterr().err


TASKS = """
import os, time
import mqlite

app = mqlite.App(lambda: mqlite.open(os.environ["MQLITE_DB"]))

@app.task(retries=0)
def meet(me: str, other: str) -> int:
    open(me, "x").close()
    while not os.path.exists(other):
        time.sleep(0.01)
    return os.getpid()
"""


def test_a_new_child_of_a_worker_leaves_running_jobs_alone(process: Open, server, tmp_path: Path):
    (tmp_path / "tasks.py").write_text(TASKS)
    options = {"cwd": tmp_path, "env": os.environ | {"MQLITE_DB": server.url}}
    words = ["worker", "tasks:app", "--concurrency", "2", "--max-jobs-per-child", "1"]
    enqueue = (
        "from tasks import meet; jobs = [meet.enqueue(*names) for names in ('ab', 'ba')];"
        "print(len({job.result(timeout='60s') for job in jobs}))"
    )
    with subprocess.Popen([sys.executable, "-m", "mqlite", *words], **options) as worker:
        try:
            assert int(subprocess.check_output([sys.executable, "-c", enqueue], **options)) == 2
        finally:
            for name in "ab":
                (tmp_path / name).touch()
            worker.terminate()
    assert [(job.state, job.attempts) for job in process().list_jobs()] == [("completed", 1)] * 2


@pytest.mark.parametrize("meta_columns", ["key, value", "name, content"])
def test_an_application_may_use_the_table_names_of_the_go_program(
    server: HranaServer, process: Open, meta_columns: str
):
    for table in ("queues (x)", "messages (x)", "subscriptions (x)", f"meta ({meta_columns})"):
        libsql.rows(server.url, f"CREATE TABLE {table}")
    assert process().list_queues() == []


def test_a_database_of_the_go_program_is_refused(server: HranaServer, process: Open):
    for table in ("queues (x)", "messages (x)", "subscriptions (x)", "meta (key, value)"):
        libsql.rows(server.url, f"CREATE TABLE {table}")
    libsql.rows(server.url, "INSERT INTO meta VALUES ('schema_version', '5')")
    with pytest.raises(mqlite.SchemaMismatch, match="belongs to the Go program"):
        process()
