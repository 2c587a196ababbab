"""`emit`, `events` and `app.amq` in tasks, under a real worker and under `mqlite.testing`."""

import asyncio
import os
import random
import sqlite3
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

import mqlite
from mqlite import testing
from mqlite.cli import main
from mqlite.engine.jobs import job_events
from mqlite.requests.events import ReadEvents
from mqlite.tasks.steps import event_writer
from support import libsql, postgres
from support.patience import PATIENCE_S, eventually, start
from tasks.test_worker import kill

STORES = [
    "file",
    "http",
    pytest.param("postgres", marks=pytest.mark.slow),
    pytest.param("libsql", marks=[pytest.mark.slow, pytest.mark.libsql]),
]
only_file = pytest.mark.parametrize("location", ["file"], indirect=True)


@pytest.fixture(params=STORES)
def location(request, tmp_path):
    path = str(tmp_path / "mq.db")
    with ExitStack() as stack:
        if request.param == "http":
            mq = stack.enter_context(mqlite.open(path))
            yield stack.enter_context(mq.serving(tokens="off"))
        elif request.param == "libsql":
            url = stack.enter_context(libsql.sqlite_server(tmp_path / "mq.db")).url
            yield lambda: mqlite.open(url)
        elif request.param == "postgres":
            yield stack.enter_context(postgres.borrowed_schema(reuse=True))
        else:
            yield path


@pytest.fixture
def live(location):
    with closing(mqlite.App(location, concurrency=8, backoff=0)) as app:
        yield app


@pytest.fixture
def no_background_writes(monkeypatch):
    monkeypatch.setattr(event_writer.EventWriter, "_write_in_background", lambda self: None)


@contextmanager
def working(app):
    app.prepare()
    worker = start(app.run, handle_signals=False)
    try:
        yield
    finally:
        eventually(lambda: app._active_workers)
        app.stop()
        worker.result()


def stored(app, job_id):
    return [event.value for event in app.mq.do(ReadEvents(id=job_id)).events]


def values(job):
    return [event.value for event in job.events(timeout=PATIENCE_S)]


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_reader_gets_each_event_while_the_task_still_runs(live, kind):
    seen = threading.Semaphore(0)

    @live.task
    def talk():
        for word in "abc":
            mqlite.current_task().emit({"text": word})
            assert seen.acquire(timeout=PATIENCE_S)

    @live.task
    async def talk_async():
        for word in "abc":
            await mqlite.current_task().aemit({"text": word})
            assert await asyncio.to_thread(seen.acquire, timeout=PATIENCE_S)

    async def listen(job):
        return [seen.release() or each async for each in job.aevents(timeout=PATIENCE_S)]

    with working(live):
        if kind == "sync":
            job = talk.enqueue()
            events = [seen.release() or each for each in job.events(timeout=PATIENCE_S)]
        else:
            events = asyncio.run(listen(job := talk_async.enqueue()))
    assert [(e.value["text"], e.job_id, e.attempt) for e in events] == [
        (word, job.id, 1) for word in "abc"
    ]
    assert job.status().state == "completed"
    for after in (events[0].number, f" {events[0].number}"):
        assert [*job.events(after=after)] == events[1:]
    assert [*live.mq.job_events(job, after="")] == events


def test_events_are_stored_before_each_step_checkpoint_wait_and_outcome(live, no_background_writes):
    observed = []

    @live.task(retries=1)
    def flow():
        task = mqlite.current_task()

        def work():
            observed.append(stored(live, task.id))
            task.emit("in step")

        task.emit("start")
        task.step("work", work)
        task.emit("once", id=7)
        task.checkpoint("position", 1)
        observed.append(stored(live, task.id))
        task.emit("before wait", id="wait")
        task.wait_signal("go")
        task.emit("end")
        if task.attempt == 1:
            raise RuntimeError

    with working(live):
        job = flow.enqueue()
        eventually(lambda: job.status().state == "blocked")
        assert observed == [["start"], ["start", "in step", "once"]]
        assert stored(live, job.id)[-1] == "before wait"
        job.signal("go")
        events = [(e.value, e.attempt, e.run) for e in job.events(timeout=PATIENCE_S)]
    assert events[4:] == [("start", 1, 2), ("end", 1, 2), ("start", 2, 3), ("end", 2, 3)]


@only_file
@pytest.mark.parametrize("kind", ["sync", "async"])
@pytest.mark.parametrize("end", ["reject", "snooze", "settle", "hook"])
def test_the_last_events_precede_any_outcome(live, no_background_writes, end, kind):
    @live.around_job
    @contextmanager
    def hook(message):
        yield
        if end == "hook":
            mqlite.current_task().emit("hook")

    def finish():
        task = mqlite.current_task()
        task.emit("last")
        if end in ("reject", "snooze"):
            raise mqlite.Reject("no") if end == "reject" else mqlite.Snooze("1h")
        return task.message.complete() if end == "settle" else None

    async def finish_async():
        if settling := finish():
            await settling

    task = live.task(finish if kind == "sync" else finish_async)
    with working(live):
        job = task.enqueue()
        eventually(lambda: job.status().state not in ("queued", "running"))
        assert stored(live, job.id) == ["last", "hook"][: 1 + (end == "hook")]


def test_a_reconnecting_reader_misses_none_of_many_concurrent_children(live):
    @live.task
    def child(name: int):
        task = mqlite.current_task()
        for index in range(15):
            task.emit([name, index])
            task.checkpoint("index", index)

    @live.task
    def parent():
        mqlite.current_task().gather("all", [child.job(name) for name in range(8)])

    choice, seen, after = random.Random(78), [], None
    with working(live):
        job = parent.enqueue()
        while True:
            for event in job.events(after=after, timeout=PATIENCE_S):
                seen.append(event)
                after = event.number
                if choice.random() < 0.3:
                    break
            else:
                break
    assert seen == [*job.events()]
    for name in range(8):
        assert [e.value[1] for e in seen if e.value[0] == name] == [*range(15)]


def test_a_fast_task_waits_for_its_writes(live, monkeypatch):
    monkeypatch.setattr(event_writer, "_STALLED_S", PATIENCE_S)

    @live.task
    def flood() -> int:
        task, backlog = mqlite.current_task(), 0
        for index in range(7000):
            task.emit(index)
            backlog = max(backlog, len(task._job_run.event_writer()._pending))
        return backlog

    with working(live):
        job = flood.enqueue()
        assert values(job) == [*range(7000)]
        assert job.result() <= 2000


@only_file
@pytest.mark.parametrize("end", ["commit", "rollback"])
@pytest.mark.costly
def test_emit_does_not_wait_for_the_tasks_own_transaction(live, location, end):
    @live.task(retries=0)
    def importing():
        task = mqlite.current_task()
        with closing(sqlite3.connect(location, isolation_level=None, timeout=PATIENCE_S)) as own:
            own.execute("BEGIN IMMEDIATE")
            for index in range(5000):
                task.emit(index)
            task.using(on=own).step("rows", task.emit, "in step")
            task.emit("later")
            task.checkpoint("position", 1, on=own)
            own.execute(end)

    with working(live):
        job = importing.enqueue()
        assert values(job) == [*range(5000), "in step", "later"]
        assert job.result() is None


@pytest.mark.parametrize("reason", ["database_locked", "disk_full"])
def test_a_failed_write_is_reported_unless_a_lock_has_only_lasted_long(app, monkeypatch, reason):
    failures, do = [], event_writer.RetryingRunner.do

    def fail_once(runner, request):
        if not failures:
            failures.append(request)
            raise mqlite.Unavailable("no write", reason=reason)
        return do(runner, request)

    @app.task
    def talk() -> str:
        task = mqlite.current_task()
        task.emit("first")
        eventually(lambda: task._job_run.event_writer()._error or stored(app, task.id))
        try:
            task.emit("second")
        except mqlite.Unavailable as error:
            return str(error)
        return "no error"

    monkeypatch.setattr(event_writer.RetryingRunner, "do", fail_once)
    job = talk.enqueue()
    expected = (
        ("no write", ["first"]) if reason == "disk_full" else ("no error", ["first", "second"])
    )
    assert (job.result(), values(job)) == expected


@only_file
def test_a_step_in_a_transaction_commits_with_its_events(live, location, no_background_writes):
    @live.task(retries=0)
    def importing() -> list[str]:
        task = mqlite.current_task()
        with closing(sqlite3.connect(location, isolation_level=None, timeout=PATIENCE_S)) as own:
            own.execute("BEGIN IMMEDIATE")
            task.using(on=own).step("rows", task.emit, "in step")
            own.execute("COMMIT")
        return stored(live, task.id)

    with working(live):
        job = importing.enqueue()
        assert job.result(PATIENCE_S) == values(job) == ["in step"]


def test_a_canceled_task_is_stopped_by_emit(live):
    stopped = threading.Event()

    @live.task
    def endless():
        with suppress(mqlite.LockLost):
            while not stopped.wait(0.005):
                mqlite.current_task().emit("token")
        stopped.set()

    with working(live):
        job = endless.enqueue()
        try:
            next(job.events(timeout=PATIENCE_S))
            job.cancel()
            at_the_end = values(job)
            assert stopped.wait(PATIENCE_S)
        finally:
            stopped.set()
    assert values(job) == at_the_end


def test_the_timeout_ends_a_loop_after_the_stored_events(live):
    @live.task
    def waiting():
        mqlite.current_task().emit("asked")
        mqlite.current_task().wait_signal("answer")

    with working(live):
        job = waiting.enqueue()
        eventually(lambda: job.status().state == "blocked")
    for timeout in (0, "50ms"):
        events = job.events(timeout=timeout)
        assert next(events).value == "asked"
        with pytest.raises(TimeoutError, match="has not finished"):
            next(events)


def test_a_test_reads_events_without_a_worker(app):
    @app.task
    async def page(number: int):
        await mqlite.current_task().aemit(number)

    @app.task
    def document():
        task = mqlite.current_task()
        task.sleep("later", "1d")
        task.gather("pages", [page.job(1), page.job(2)])
        task.emit("asked", id="asked")
        task.wait_signal("go")

    job, seen = document.enqueue(), []
    with pytest.raises(TimeoutError):
        seen.extend(event.value for event in job.events())
    assert seen == [1, 2, "asked"]

    async def continuing():
        await app.amq.signal_job(job, "go")
        return [event.value async for event in job.aevents()]

    assert asyncio.run(continuing()) == seen


def test_a_test_can_answer_an_event_before_the_wait_times_out(app):
    @app.task
    def ask():
        task = mqlite.current_task()
        task.emit("question", id="question")
        task.emit(task.wait_signal("answer", timeout="1h"))

    job, seen = ask.enqueue(), []
    for event in job.events():
        seen.append(event.value)
        job.signal("answer", "yes")
    assert seen == ["question", "yes"]


def test_the_limit_bounds_the_buffer_and_warns(app, monkeypatch):
    for module in (event_writer, job_events):
        monkeypatch.setattr(module, "MAX_EVENTS_PER_JOB", 5)

    @app.task
    def chatty():
        for index in range(50):
            mqlite.current_task().emit(index // 2, id=index // 2)

    job = chatty.enqueue()
    assert values(job) == [*range(5)]
    assert "events were dropped" in job.status().warning


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda task: task.emit(object()), mqlite.InvalidArgument, "an event"),
        (lambda task: task.emit("x" * 70_000), mqlite.MessageTooLarge, "in parts"),
        (lambda task: task.emit(1, id=""), mqlite.InvalidArgument, "id must not be empty"),
        (lambda task: task.emit(1, id=1.5), mqlite.InvalidArgument, "id must be text"),
    ],
)
def test_a_bad_event_is_refused_also_in_a_direct_call(app, call, error, text):
    task = app.task(lambda: call(mqlite.current_task()), name="bad")
    with pytest.raises(error, match=text):
        task()
    job = task.enqueue()
    with pytest.raises(error, match=text):
        testing.work(app, raise_errors=True)
    assert stored(app, job.id) == []


@pytest.mark.parametrize("after", ["x", "-1", -1, 1.5, "9" * 30])
def test_a_bad_position_is_refused_before_the_loop(app, after):
    with pytest.raises(mqlite.InvalidArgument, match="after"):
        app.get_job("any").aevents(after=after)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_a_forgotten_await_is_reported_without_the_value(app):
    @app.task
    async def forgetful():
        mqlite.current_task().aemit("private")

    job = forgetful.enqueue()
    job.result()
    assert job.status().warning.startswith("aemit(...) was called without await")


@only_file
def test_the_command_prints_and_follows(live, location, capsys):
    @live.task
    def talk():
        mqlite.current_task().emit("a\x1b[2J", id="first")
        mqlite.current_task().wait_signal("go")
        mqlite.current_task().emit({"b": 1})

    def command(*flags):
        status = main(["jobs", "events", job.id, "--db", location, *flags])
        return status, *capsys.readouterr()

    with working(live):
        job = talk.enqueue()
        eventually(lambda: job.status().state == "blocked")
        status, out, err = command()
        assert (status, "is blocked" in err) == (0, True)
        assert out.endswith(' attempt=1 run=1 id=first "a\\u001b[2J"\n')
        assert command("--follow", "--timeout=10ms")[0] == 1
        job.signal("go")
        status, out, _ = command("--follow", "--after", out.split()[0], "--output=json")
    assert (status, out.count("\n"), '"value":{"b":1}' in out) == (0, 1, True)


def test_amq_works_in_tasks_and_on_several_loops(live):
    amq = live.amq  # There is no loop yet, and nothing is open.

    @live.task
    async def count() -> int:
        return len(await live.amq.list_jobs("default"))

    async def route():
        job = await count.aenqueue()
        assert [event async for event in amq.job_events(job)] == []
        return (await amq.get_job(job)).result

    with working(live):
        assert [asyncio.run(route()), asyncio.run(route())] == [1, 2]
    assert isinstance(amq, mqlite.AsyncMQ)


@only_file
def test_amq_has_transactions_and_opens_again_after_close(live, location):
    async def route():
        async with live.amq as amq:
            await amq.create_queue("q")
        async with amq.transaction() as transaction:
            await transaction.send("q", "x")
        [message] = await amq.receive("q")
        await message.complete()
        return message.body

    assert live.amq is live.amq
    assert not os.path.exists(location)
    assert asyncio.run(route()) == b"x"


STREAMING_APP = """
import asyncio, os, time, mqlite
app = mqlite.App()

@app.task
def talk():
    while True:
        mqlite.current_task().emit(os.getpid())
        time.sleep(0.02)

@app.task
async def talk_async():
    while True:
        await mqlite.current_task().aemit(os.getpid())
        await asyncio.sleep(0.02)
"""


@pytest.mark.slow
@pytest.mark.parametrize("location", STORES[:3], indirect=True)
def test_a_canceled_stream_leaves_its_worker_process_alive(live, location, tmp_path):
    (tmp_path / "streaming.py").write_text(STREAMING_APP)
    command = [sys.executable, "-m", "mqlite", "worker", "streaming:app", "--processes=1"]
    where = {"MQLITE_ENDPOINT" if location.startswith("http") else "MQLITE_DB": location}
    live.mq.create_queue("default")
    worker = subprocess.Popen(
        [*command, "--grace=10m", "--log-level=error"],
        cwd=tmp_path,
        env=os.environ | where,
        start_new_session=True,
    )
    pids = set()
    try:
        for name in ["talk", "talk_async"] * 4:
            job = live.mq.enqueue("default", json={}, subject=f"streaming.{name}")
            pids.add(next(live.mq.job_events(job, timeout=PATIENCE_S)).value)
            live.mq.cancel_job(job)
    finally:
        kill(worker)
        worker.wait()
    assert len(pids) == 1
