"""An enqueue without keys takes a shortcut, which must be cheap and must change no outcome."""

import json
import os
import random
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, nullcontext
from contextvars import Context
from hashlib import sha256
from types import SimpleNamespace

import pytest
from msgspec.structs import asdict

import mqlite
from mqlite import testing
from mqlite.engine.state.jobs import job_properties
from mqlite.requests import hooks
from mqlite.requests.jobs import Enqueue
from mqlite.stores.copied_tables import migrated_tables
from mqlite.types.jobs import OutJob
from mqlite.types.messages import OutMessage
from support import postgres
from support.patience import PATIENCE_S

NOW = 1_800_000_000_000
QUEUES = {
    "plain": {},
    "expiring": {"default_ttl": "1m"},
    "strict": {"ordering_mode": "strict_fifo"},
    "grouped": {"ordering_mode": "group_fifo"},
    "deduplicating": {"dedup_window": "1h"},
    "paused": {},
}
JOB_FIELDS = {
    "queue": [*QUEUES, "missing"],
    "id": ["same", "café"],
    "delay_ms": [1, 60_000],
    "scheduled_at_ms": [NOW - 5, NOW + 60_000],
    "ttl_ms": [30_000, 3_600_000],
    "retain_ms": [1000],
    "expire_running": [False],
    "keep_arguments": [False],
}
MESSAGE_FIELDS = {
    "body": [b"\0\xff", b"x" * 1024, b"x" * 1025, "é".encode() * 1024],
    "subject": ["task", "paused", "é" * 300],
    "priority": [-1000, 7],
    "group_id": ["a", "b"],
    "message_id": ["m"],
    "properties": [{"tenant": "a"}, {"é": '"\\\n\0😀', "b": "x" * 2000}, {"traceparent": "t"}],
}


def outcome(handle, job):
    try:
        return asdict(handle.do(Enqueue(jobs=[job], call_id=1 + len(job.message.body)))[0])
    except mqlite.MqliteError as error:
        return type(error), str(error)


def all_rows(location):
    def read(sql):
        if isinstance(location, str):
            return postgres.rows(location, sql)
        with closing(sqlite3.connect(location)) as connection:
            return connection.execute(sql).fetchall()

    return {each.name: set(read(f"SELECT * FROM {each.name}")) for each in migrated_tables()}


def enqueue_random_jobs(location, *, in_transaction):
    """Returns the outcomes, the changed rows of all tables, and the counted events."""
    chance, clock, outcomes = random.Random(1), mqlite.ManualClock(NOW), []

    def some(fields):
        return {name: chance.choice(each) for name, each in fields.items() if chance.random() < 0.3}

    with mqlite.open(location, clock=clock) as mq:
        for name, settings in QUEUES.items():
            mq.create_queue(name, **settings)
        mq.pause_queue("paused")
        mq.enqueue("plain", subject="paused", id="first")
        mq.pause_task("paused")
        before = all_rows(location)
        for number in range(250):
            fields = {"id": str(number), "queue": "plain"} | some(JOB_FIELDS)
            job = OutJob(message=OutMessage(**some(MESSAGE_FIELDS)), **fields)
            with mq.transaction() if in_transaction else nullcontext(mq) as handle:
                outcomes.append(outcome(handle, job))
        changed = {name: rows ^ before[name] for name, rows in all_rows(location).items()}
        assert mq.examine() == []
        return outcomes, changed, mq.observe().messages


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file", "postgres"])
def test_the_shortcut_stores_the_same_rows_as_a_transaction(store, tmp_path, monkeypatch):
    # Like any rollback on PostgreSQL, a wrong guess would skip a sequence number.
    monkeypatch.setattr("mqlite.stores.postgres.guesses.Guesses.is_trusted", lambda *_: False)
    shortcut, general = (
        enqueue_random_jobs(
            tmp_path / f"{each}.db" if store == "file" else postgres.fresh_schema(),
            in_transaction=each,
        )
        for each in (False, True)
    )
    for ours, expected in zip(shortcut, general, strict=True):
        assert ours == expected
    for table in ("jobs", "messages", "payloads", "job_properties"):
        assert len(shortcut[1][f"mqlite_{table}"]) > 20


def test_the_shortcut_refuses_what_a_transaction_refuses(tmp_path):
    times = [name for name in OutJob.__struct_fields__ if name.endswith("_ms")]
    invalid = [{name: value} for name in times for value in (-1, 2**60 + 1)]
    invalid += [{"id": "a\n"}, {"id": "x" * 256}, {"id": "é" * 128}, {"queue": ""}]
    invalid += [{"if_failed": True}, {"debounce_ms": 1}, {"delay_ms": 1, "scheduled_at_ms": 1}]
    invalid += [
        {"message": OutMessage(**fields)}
        for fields in (
            {"body": b"x" * 2001},
            {"priority": -1001},
            {"subject": "😀" * 16_385},
            {"properties": dict.fromkeys(map(str, range(2001)), "")},
        )
    ]
    with mqlite.open(tmp_path / "q.db", max_message_bytes=2000) as mq:
        mq.create_queue("q")
        for fields in invalid:
            mq.enqueue("q")
            job = OutJob(**{"id": "a", "queue": "q"} | fields)
            refusal = outcome(mq, job)
            with mq.transaction() as transaction:
                assert refusal == outcome(transaction, job)
        assert mq.stats("q").total == len(invalid)


def test_digests_are_those_that_earlier_releases_store():
    pair = 'é"', "\\\n\x7f😀"
    expected = sha256(json.dumps(pair).encode()).hexdigest()[:32]
    assert job_properties.digests(dict([pair])) == [expected]


def work(number: int, text: str | None = "", *, anything=None):
    pass


@pytest.fixture
def declare(tmp_path):
    """Returns an app on a file, and a task that has been enqueued twice."""
    with ExitStack() as stack:

        def declare(**options):
            app = mqlite.App(tmp_path / "q.db", **options)
            stack.callback(app.close)
            task = app.task(work, name="work")
            for _ in range(2):
                task.enqueue(0, "", anything=0)
            return app, task

        yield declare


def count_calls(function, *args, **kwargs):
    """Returns the fewest Python calls of several runs, because some runs also do maintenance."""
    counts, events, previous = [], [], sys.getprofile()
    for _ in range(20):
        events.clear()
        sys.setprofile(lambda frame, event, argument: events.append(event))
        try:
            Context().run(function, *args, **kwargs)  # without other tests' ended transactions
        finally:
            sys.setprofile(previous)
        counts.append(events.count("call"))
    return min(counts)


def test_an_enqueue_makes_few_calls(declare):
    _, task = declare()
    assert count_calls(task.enqueue, 1) <= 46
    assert count_calls(task.using(priority=1).enqueue, 1, "é" * 2048, anything=True) <= 46
    assert count_calls(task.using(ttl="1h", delay="1h").enqueue, 1) <= 50
    assert count_calls(task.enqueue, 1, anything={"a": [1.5]}) <= 65
    assert count_calls(task.using(properties={"tenant": "a"}).enqueue, 1) <= 60


def test_an_enqueue_with_the_properties_of_the_app_makes_few_calls(declare):
    _, task = declare(properties=lambda: {"tenant": "a"})
    assert count_calls(task.enqueue, 1) <= 70


def test_later_calls_encode_and_check_arguments_like_the_first(app):
    def encode(task, arguments):
        try:
            return task.job(**arguments).message.body
        except (mqlite.MqliteError, TypeError) as error:
            return repr(error)

    used = app.task(work, name="work")
    used.job(0, "", anything=0)
    for value in (1, -(2**63), 10**5000, True, None, 1.5, 'é"\0', "\ud800", "x" * 2**21, b"", ()):
        for name in ("number", "text", "anything", "unknown"):
            arguments = {"number": 1, name: value}
            unused = mqlite.App(app.mq).task(work, name="work")
            assert encode(used, arguments) == encode(unused, arguments)


def test_an_enqueue_sees_what_another_connection_has_changed(declare, tmp_path):
    _, task = declare()
    with mqlite.open(tmp_path / "q.db") as other:
        other.create_queue("default", default_ttl="1h")
        task.enqueue(1)
        assert other.peek("default")[-1].expires_at_ms
        other.delete_queue("default", discard_messages=True)
        task.enqueue(2)
        other.pause_task("work")
        assert task.enqueue(3).status().paused == "task"
        assert other.receive("default") == []
        other.resume_task("work")
        assert len(other.receive("default", max_messages=5)) == 2
        assert other.examine() == []


def test_an_enqueue_follows_the_handle_of_its_app(declare):
    app, task = declare()
    with testing.open_app(app) as mq:
        for _ in range(3):
            mq.clock.advance(1000)
            assert task.enqueue(1).status().enqueued_at_ms == mq.clock.now()
    app.close()
    task.enqueue(2)
    with app.mq.transaction(), pytest.raises(mqlite.InTransaction):
        task.enqueue(3)
    assert app.mq.stats("default").total == 3


def test_a_hook_that_is_installed_later_sees_the_enqueue(declare, monkeypatch):
    _, task = declare()
    calls = []
    hook = SimpleNamespace(around_request=lambda call: nullcontext(calls.append(call)))
    monkeypatch.setattr(hooks, "installed_hooks", (hook,))
    job = task.enqueue(1)
    assert calls[0].result == [job.status()]


FORKING = """
import os, sys, mqlite
app = mqlite.App(sys.argv[1])
task = app.task(name="t")(lambda: None)
task.enqueue(), task.enqueue()
child = os.fork()
task.enqueue(), task.enqueue()
if child:
    assert os.wait()[1] == 0
    assert app.mq.stats("default").total == 6 and app.mq.examine() == []
"""


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_both_sides_of_a_fork_enqueue_their_own_jobs(tmp_path):
    command = [sys.executable, "-c", FORKING, tmp_path / "q.db"]
    subprocess.run(command, check=True, timeout=PATIENCE_S)
