"""A newcomer's mistake gets one message that names its cause and the fix."""

import asyncio
import copy
import importlib
import inspect
import os
import sys
import zipfile
from dataclasses import dataclass

import pytest

import mqlite
from mqlite import cli, current_task as running, testing
from mqlite.requests.resumable import Park
from mqlite.tasks import source_files


def add(x, y):
    return x + y


@pytest.mark.parametrize(
    ("mistake", "error", "fix"),
    [
        (lambda t: t.enqueue(1, 2, delay=3), TypeError, "task.using(delay=...).enqueue(...)"),
        (lambda t: t.job(1, 2, queue="q", at=0), TypeError, "task.using(queue=..., at=...)"),
        (lambda t: asyncio.run(t.aenqueue(1, 2, countdown=3)), TypeError, "using(delay=...)"),
        (lambda t: t.enqueue(1, 2, retries=3), TypeError, "@app.task(retries=...)"),
        (lambda t: t.enqueue(args=(1, 2)), TypeError, "as in a direct call"),
        (lambda t: t.using(delay=3)(1, 2), TypeError, "task.using(...).enqueue(...)"),
        (lambda t: t.using(eta=0), mqlite.InvalidArgument, "task.using(at=...)"),
        (lambda t: t.using(x=1), mqlite.InvalidArgument, ".enqueue(x=...)"),
        (lambda t: mqlite.App().task(max_retries=1), mqlite.InvalidArgument, "(retries=...)"),
        (lambda t: mqlite.App().task(bind=True), mqlite.InvalidArgument, "current_task()"),
        (lambda t: mqlite.App().task(retry_backoff_max=9), mqlite.InvalidArgument, "(max_backoff="),
        (lambda t: mqlite.App().task(singleton=True), mqlite.InvalidArgument, "task(unique=...)"),
        (lambda t: mqlite.App().task(retry_for="1h"), mqlite.InvalidArgument, "task(ttl=...)"),
        (
            lambda t: mqlite.App().task(rate_limit="20/s"),
            mqlite.InvalidArgument,
            'rate=20, per="1s"',
        ),
        (
            lambda t: mqlite.App().task(fifo=True),
            mqlite.InvalidArgument,
            "'fifo'; a group_id orders",
        ),
        (lambda t: t.enqueue(1, 2, retry_for="1h"), TypeError, "@app.task(ttl=...)"),
        (lambda t: t.enqueue(1, 2, session=None), TypeError, "task.using(on=...)"),
        (lambda t: t.using(connection=None), mqlite.InvalidArgument, "task.using(on=...)"),
        (lambda t: t.using(transaction=None), mqlite.InvalidArgument, "task.using(on=...)"),
        (lambda t: t.enqueue(1, 2).get(), AttributeError, "use job.result()"),
        (lambda t: t.enqueue(1, 2).state, AttributeError, "use job.status().state"),
        (lambda t: t.enqueue(1, 2).ready(), AttributeError, "use job.status().finished"),
        (lambda t: t.enqeue, AttributeError, "use task.enqueue()"),
        (lambda t: t.emit, AttributeError, "mqlite.current_task().emit()"),
        (
            lambda t: t.using(delay=1).result,
            AttributeError,
            "job.result(), where job = task.enqueue",
        ),
        (lambda t: t.enqueue_batch, AttributeError, "app.enqueue_batch()"),
        (lambda t: t.pause, AttributeError, "app.mq.pause_task()"),
        (lambda t: t.max_retries, AttributeError, "@app.task(retries=...)"),
        (lambda t: t.get_job("a").get_result, AttributeError, "use job.result()"),
        (lambda t: t.get_job("a").is_finished, AttributeError, "job.status().finished"),
        (lambda t: t.get_job("a").task_id, AttributeError, "use job.id"),
        (lambda t: t.get_job("a").send_signal, AttributeError, "job.signal()"),
        (lambda t: t.get_job("a").steps, AttributeError, "app.mq.list_steps()"),
        (lambda t: running().set_progress, AttributeError, "current_task().report_progress()"),
        (lambda t: running().cancelled, AttributeError, "current_task().canceled"),
        (lambda t: running().wait_for_signal, AttributeError, "current_task().wait_signal()"),
        (lambda t: running().retry, AttributeError, "raise mqlite.Retry"),
        (lambda t: running().properties, AttributeError, ".message.properties"),
        (lambda t: running().events, AttributeError, "job.events()"),
        (lambda t: running().emit("name", 1), TypeError, "make them one dict"),
        (lambda t: running().report_progress(1, notes=""), TypeError, "use note="),
        (
            lambda t: t.get_job("a").rerun(language="de"),
            TypeError,
            "rerun(kwargs={'language': ...})",
        ),
        (lambda t: t.get_job("a").rerun(step="a"), TypeError, "use from_step="),
        (lambda t: asyncio.run(t.get_job("a").aresult(timout=1)), TypeError, "use timeout="),
        (lambda t: t.enqueue(1, Y=2), TypeError, "use y= instead of Y="),
        (lambda t: t.enqueue(1, 2, queue_name="q"), TypeError, "using(queue=...)"),
        (lambda t: t.using(dealy=1), mqlite.InvalidArgument, "using(delay=...)"),
        (lambda t: mqlite.App().task(retrys=1), mqlite.InvalidArgument, "(retries=...)"),
        (
            lambda t: mqlite.App().task(queue_name="q"),
            mqlite.InvalidArgument,
            "@app.task(queue=...)",
        ),
    ],
)
def test_a_wrong_call_names_the_right_one(app, mistake, error, fix):
    with pytest.raises(error) as raised:
        mistake(app.task(add))
    assert str(raised.value).count(fix) == 1


def test_a_wrong_async_call_in_a_job_names_the_right_one(app):
    @app.task(name="stream", retries=0)
    async def stream():
        await running().aemit("name", 1)

    with pytest.raises(mqlite.JobFailed, match=r"TypeError.*one dict.*aemit\(value, "):
        stream.enqueue().result()


def test_a_parameter_may_have_the_name_of_an_option(app):
    task = app.task(name="t")(lambda x, delay: delay)
    assert task.enqueue(1, delay=3).result() == 3
    assert app.task(name="any")(lambda **given: given).enqueue(delay=3).result() == {"delay": 3}
    with pytest.raises(TypeError, match=r"'x'$"):
        task.enqueue(delay=3)


def test_a_job_gains_no_attributes(app):
    job = app.task(add).enqueue(1, 2)
    assert not any(hasattr(job, name) for name in ("state", "get", "__await__"))
    assert not inspect.isawaitable(job)
    assert copy.copy(job).result() == 3


def test_a_method_is_explained_where_it_fails(app, caplog):
    class Mailer:
        @app.task
        def send(self, to):
            return to

        @app.task
        def flush(self, limit=0):
            return limit

        def nightly(self):
            pass

    for mistake in (
        lambda: Mailer().send.enqueue("a"),
        lambda: Mailer().send.enqueue(to="a"),
        lambda: Mailer().send("a"),
        lambda: Mailer.send.enqueue(Mailer(), "a"),
        lambda: app.task(classmethod(add)),
        lambda: app.task(every="1h")(Mailer.nightly),
    ):
        with pytest.raises((TypeError, mqlite.InvalidArgument), match="cannot be a method"):
            mistake()
    for _ in range(2):
        Mailer().flush.enqueue(5)
    assert caplog.text.count("gets its first argument as 'self': a task cannot be a method") == 1


@dataclass
class Counter:
    start: int

    def plus(self: "Counter", x):
        return self.start + x


def test_methods_that_need_no_instance_from_the_worker_run(app, caplog):
    class Tools:
        @staticmethod
        @app.task
        def outer(x):
            return x

        @app.task
        @staticmethod
        def inner(x):
            return x

    assert Tools().outer.enqueue(1).result() == Tools().inner.enqueue(1).result() == 1
    assert app.task(Counter(1).plus, name="bound").enqueue(2).result() == 3
    assert app.task(Counter.plus).enqueue(Counter(1), 2).result() == 3
    assert caplog.messages == []


def test_a_mistyped_signal_is_a_log_record_and_no_warning(app, caplog, recwarn):
    task = app.task(name="mistyped")(lambda: mqlite.current_task().wait_signal("approved"))
    job = task.enqueue()
    testing.work(app)
    assert job.signal("approve").awaited_signal == "approved"
    asyncio.run(job.asignal("aproved"))
    assert caplog.text.count("waits for the signal 'approved'") == 2
    assert not recwarn


def test_a_timeout_names_the_awaited_signal(app):
    job = app.task(name="early")(lambda: mqlite.current_task().wait_signal("approved")).enqueue()
    job.signal("approve")
    testing.work(app)
    with pytest.raises(TimeoutError, match="waits for the signal 'approved'"):
        job.result(timeout=0)


def test_deliver_now_warns_that_it_cannot_end_a_sleep(tmp_path, capsys):
    path = str(tmp_path / "jobs.db")
    with mqlite.open(path) as mq:
        mq.create_queue("default")
        mq.enqueue("default", id="sleeper")
        mq.enqueue("default", id="delayed", delay="1d")
        seq, token = mq.receive("default")[0].lease
        lease = {"queue": "default", "seq_number": seq, "lock_token": token}
        mq.do(Park(**lease, kind="sleep", name="nap", after_ms=3_600_000))
    seqs = ",".join(map(str, range(150, 0, -1)))  # The sleeper comes last in a long list.
    assert cli.main(["deliver-now", "default", "--seq", seqs, "--db", path]) == 0
    out, err = capsys.readouterr()
    assert "moved=2" in out
    assert "job 'sleeper' is in the sleep 'nap'. deliver-now cannot end that wait" in err
    assert "delayed" not in err


@pytest.mark.parametrize(
    ("wait", "text"),
    [
        (lambda task, child: task.wait_signal("approved"), "waits for the signal approved"),
        (lambda task, child: task.sleep("nap", "1d"), "waits for the end of the sleep nap"),
        (lambda task, child: task.gather("parts", [child]), "waits for the children of parts"),
    ],
)
def test_the_log_says_what_a_job_waits_for(caplog, wait, text):
    caplog.set_level("INFO", "mqlite.receiver")
    with mqlite.open(":memory:") as mq:
        app = mqlite.App(mq)
        child = app.task(add).job(1, 2)

        @app.task(name="waits")
        def waits():
            try:
                wait(mqlite.current_task(), child)
            finally:
                app.stop()

        waits.using(id="j").enqueue()
        app.run(handle_signals=False)
    [_, ended] = [line for line in caplog.messages if "(job j," in line]
    assert ended.startswith("message 1 of 'default' (job j, 'waits') ran for ")
    assert ended.endswith(text)


def test_each_failed_attempt_has_one_warning_with_its_traceback(app, caplog):
    job = app.task(name="t", retries=1)(lambda: 1 / 0).enqueue()
    with pytest.raises(mqlite.JobFailed):
        job.result()
    assert [(each.msg.partition(":")[0], each.exc_info[0]) for each in caplog.records] == [
        ("handler failed", ZeroDivisionError),
        ("job failed", ZeroDivisionError),
    ]


SOURCE = "def answer():\n    return 1\n"


@pytest.fixture
def source(tmp_path, monkeypatch):
    """The file of the module `edited`. The time between checks of a file stands still."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(source_files, "monotonic", lambda: 1000.0)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (tmp_path / "edited.py").write_text(SOURCE)
    yield tmp_path / "edited.py"
    del sys.modules["edited"]


def declare(app):
    return app.task(importlib.import_module("edited").answer)


def test_a_changed_file_is_reported_once_at_the_next_job(app, source, caplog):
    task = declare(app)
    task.enqueue().result()
    source.write_text(SOURCE.replace("1", "22"))
    for _ in range(2):
        assert task.enqueue().result() == 1
        [warning] = caplog.messages
    assert warning.startswith(f"{source} has changed, but this worker still runs the old code")


@pytest.mark.parametrize("change", ["touch", "delete", "reload", "watch", "zip"])
def test_a_file_without_newer_code_is_not_reported(app, source, caplog, monkeypatch, change):
    if change == "zip":
        with zipfile.ZipFile(source.with_name("app.zip"), "w") as archive:
            archive.write(source, source.name)
        monkeypatch.syspath_prepend(archive.filename)
    task = declare(app)
    if change == "touch":
        os.utime(source, (1, 1))
    elif change == "delete":
        source.unlink()
    else:
        source.write_text(f"{SOURCE}# edited\n")
    if change == "reload":
        importlib.reload(sys.modules["edited"])
        task = declare(app)
    elif change == "watch":
        monkeypatch.chdir(source.parent)
        monkeypatch.setenv("WATCHFILES_CHANGES", "[]")
    assert task.enqueue().result() == 1
    assert caplog.messages == []


def test_a_stream_of_jobs_does_not_check_the_file_for_each(app, source, monkeypatch):
    task, checked, stat = declare(app), [], os.stat
    app.enqueue_batch([task.job() for _ in range(50)])
    monkeypatch.setattr(os, "stat", lambda path, **k: checked.append(str(path)) or stat(path, **k))
    assert testing.work(app)["default"].completed == 50
    assert 1 <= checked.count(str(source)) <= 5


def test_erase_names_the_spelling_of_a_property():
    with testing.open_memory() as mq:
        with pytest.raises(TypeError, match=r"pass properties=\{'customer': \.\.\.\}"):
            mq.erase(customer="acme")
        with pytest.raises(TypeError, match="did you mean 'dry_run'"):
            mq.erase(properties={"customer": "acme"}, dryrun=True)


def rows():
    yield 1


async def rows_async():
    yield 1


@pytest.mark.parametrize("function", [rows, rows_async, lambda: map(str, [1])])
def test_a_generator_as_a_step_names_the_fix(function):
    app = mqlite.App(retries=0)
    task = app.task(lambda: running().step("read", function), name="report")
    with testing.open_app(app, raise_errors=False):
        job = task.enqueue()
        testing.work(app)
        assert "collect its items in a list" in app.mq.get_job(job.id).error


@pytest.mark.parametrize("option", ["keep_arguments", "priority", "retry_on", "limit", "unique"])
def test_a_deeply_nested_list_is_refused_as_an_option(option):
    nested = []
    for _ in range(5000):
        nested = [nested]
    with pytest.raises(mqlite.InvalidArgument, match=f"{option} must be"):
        mqlite.App().task(add, **{option: nested})


def test_a_deeply_nested_list_is_refused_as_a_report():
    nested = []
    for _ in range(5000):
        nested = [nested]
    with mqlite.open(":memory:") as mq, pytest.raises(mqlite.InvalidArgument, match="attempt must"):
        mq.complete_batch("q", [(1, "token")], attempts=[nested])


@pytest.mark.parametrize("mode", ["standard", "group_fifo", "strict_fifo"])
def test_a_job_can_have_a_group_and_a_limit(mode):
    app, sent = mqlite.App(), []

    @app.task(limit=mqlite.limit("customer", rate=1, per="1m"))
    def post(number: int) -> None:
        sent.append(number)

    with testing.open_app(app):
        app.prepare()
        app.mq.update_queue("default", ordering_mode=mode)
        jobs = [post.using(group_id="endpoint").enqueue(number) for number in range(3)]
        testing.work(app)
        assert sent == [0]
        for job in jobs:
            job.result()
        assert sent == [0, 1, 2]


def test_a_shortened_parameter_gets_no_advice_about_transactions():
    @mqlite.App(":memory:").task
    def log_out(session_id: str = "") -> None: ...

    with pytest.raises(TypeError, match=r"use session_id= instead of session=$"):
        log_out.enqueue(session="a")


def test_apps_that_create_a_queue_at_the_same_moment_get_no_warning(caplog, monkeypatch):
    with mqlite.open(":memory:") as mq:
        first, second = (mqlite.App(mq, queues=["mail"], lock_duration="2m") for _ in range(2))
        do = mq.do

        def let_the_other_overtake(request):
            if type(request).__name__ == "CreateQueue":
                monkeypatch.undo()
                second.prepare()
                assert mq.list_queues()
            return do(request)

        monkeypatch.setattr(mq, "do", let_the_other_overtake)
        first.prepare()
        assert mq.do == do, "the race did not happen"
        assert {queue.config.lock_duration_ms for queue in mq.list_queues()} == {120_000}
    assert not caplog.messages
