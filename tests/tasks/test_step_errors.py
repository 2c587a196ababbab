"""A resumed task sees the errors that its steps raised before, and a retry calls them again."""

import dataclasses
import io
import json
import re
import sqlite3
import subprocess
import sys
import urllib.error
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from http import HTTPStatus

import aiosqlite
import httpx2 as httpx
import pydantic
import pytest
import requests
import sqlalchemy
from sqlalchemy.orm import Session

import mqlite
from mqlite import current_task, testing
from mqlite.requests.resumable import SaveStepErrors
from tasks.library_errors import Account, Problem, Refused, throw
from tasks.programs import Declined


class Calls(list):
    """Runs steps that fail a given number of times, and lists the calls of their functions."""

    def call(self, name, failures=0):
        self.append(name)
        if self.count(name) <= failures:
            raise ConnectionError(name)

    def step(self, name, failures=0, on=None):
        current_task().using(on=on).step(name, self.call, name, failures)

    def fall_back(self):
        try:
            self.step("first", 1)
        except ConnectionError:
            self.step("second")


@pytest.fixture
def calls():
    return Calls()


def run(app, function, **options):
    return app.task(name="flow", **{"retries": 0, **options})(function).enqueue().result()


def httpx_error():
    httpx.Response(
        402, text="body", request=httpx.Request("GET", "http://shop.test")
    ).raise_for_status()


def requests_error():
    response = requests.Response()
    response.status_code, response.raw = 402, io.BytesIO(b"body")
    response.raise_for_status()


def chained_error():
    try:
        throw(KeyError(1))
    except KeyError:
        throw(ValueError())


def sqlalchemy_error():
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    with engine.connect() as connection:
        connection.exec_driver_sql("SELECT ? FROM nowhere", (1,))


STORED = {
    "httpx": (httpx_error, lambda error: error.response.status_code),
    "requests": (requests_error, lambda error: error.response.status_code),
    "sqlalchemy": (sqlalchemy_error, lambda error: [repr(error.orig), error.statement]),
    "urllib": (
        lambda: throw(urllib.error.URLError(OSError(5, "down"))),
        lambda error: error.reason.errno,
    ),
    "file": (lambda: throw(OSError(2, "gone", "a.txt")), lambda error: error.filename),
    "json": (lambda: json.loads("[,"), lambda error: error.pos),
    "unicode": (b"\xff".decode, lambda error: error.reason),
    "attribute": (lambda: sys.nothing, lambda error: error.name),
    "object": (lambda: {}[object()], lambda error: len(error.args)),
    "enum": (
        lambda: throw(Declined(code=HTTPStatus.GONE)),
        lambda error: error.code is HTTPStatus.GONE,
    ),
    "group": (
        lambda: throw(ExceptionGroup("g", [KeyError(1)])),
        lambda error: repr(error.exceptions),
    ),
    "snooze": (lambda: throw(mqlite.Snooze(timedelta(1))), lambda error: error.delay.days),
    "truth": (requests_error, lambda error: [bool(error.response), repr(error.response)]),
    "repr": (lambda: throw(KeyError({1}, 2)), repr),
    "partial repr": (
        lambda: throw(KeyError(Problem("a", re.compile("b")))),
        lambda error: [repr(error), error.args[0].code],
    ),
    "neighbour": (
        lambda: throw(KeyError({"code": 7, "pattern": re.compile("b")})),
        lambda error: [repr(error), error.args[0]["code"], isinstance(error.args[0], dict)],
    ),
    "values": (
        lambda: throw(ValueError(Decimal("1.50"), b"\xff", datetime(2030, 1, 1, tzinfo=UTC))),
        lambda error: error.args,
    ),
    "context": (chained_error, lambda error: repr(error.__context__)),
    "large": (lambda: throw(ValueError("x\0" * 3000)), lambda error: error.args),
    "httpx body": (httpx_error, lambda error: error.response.text),
    "bytes": (
        lambda: throw(subprocess.CalledProcessError(1, "ls", bytearray(b"out"))),
        lambda error: bool(re.search(b"o", error.output)),
    ),
    "attribute repr": (lambda: throw(Declined(code={1})), lambda error: repr(error.code)),
    "isinstance": (lambda: throw(KeyError({1})), lambda error: isinstance(error.args[0], set)),
    "pydantic": (
        lambda: pydantic.TypeAdapter(int).validate_python("x"),
        lambda error: error.error_count(),
    ),
}
shared_account = Account()
NOT_STORED = {
    "unread body": (requests_error, lambda error: error.response.text),
    "request headers": (httpx_error, lambda error: error.request.headers["host"]),
    "large body": (
        lambda: throw(Refused(b"x" * 70_000)),
        lambda error: bool(re.search(b"x", error.problem)),
    ),
    "large input": ((b"\xff" * 70_000).decode, lambda error: len(error.object)),
    "many values": (
        lambda: throw(Refused([[None] * 60_000] * 60_000)),
        lambda error: len(error.problem),
    ),
    "credential": (lambda: throw(Refused(Account())), lambda error: f"{error.problem.api_key}"),
    "identity": (
        lambda: throw(Refused(shared_account)),
        lambda error: error.problem == shared_account,
    ),
    "class": (
        lambda: throw(Refused(Problem("a", int))),
        lambda error: error.problem.details is int,
    ),
    "asdict": (
        lambda: throw(Refused(Problem("a", int))),
        lambda error: dataclasses.asdict(error.problem),
    ),
    "extension": (
        lambda: throw(Refused(re.compile("a"))),
        lambda error: isinstance(error.problem, re.Pattern),
    ),
}


@pytest.mark.parametrize("kind", [*STORED, *NOT_STORED])
def test_every_run_sees_the_same_error(app, calls, caplog, kind):
    (fail, inspect), seen = (STORED | NOT_STORED)[kind], []

    def flow():
        try:
            current_task().step("call", lambda: [calls.append(1), fail()])
        except Exception as error:
            original = seen[0][0] if seen else type(error)
            seen.append((original, isinstance(error, original), str(error), inspect(error)))
        current_task().sleep("a", 1)
        current_task().sleep("b", 1)

    run(app, flow)
    assert seen == [seen[0]] * 3
    warnings = caplog.text.count("step 'call' runs again")
    assert (len(calls), warnings) == ((1, 0) if kind in STORED else (3, 1))


def test_a_loop_that_needs_the_original_errors_restarts_only_twice(app, calls):
    def flow():
        calls.append("run")
        for number in range(10):
            try:
                current_task().step(f"get {number}", httpx_error)
            except httpx.HTTPError as error:
                calls.append(error.request.headers["host"])
        current_task().sleep("nap", 1)

    run(app, flow)
    assert calls.count("run") == 4


def test_a_stored_error_imports_nothing_and_is_always_an_exception(app):
    job = app.task(name="flow", retries=0)(lambda: current_task().step("a", int)).enqueue()
    [message] = app.mq.receive("default")
    classes = ["this:Error", "builtins:print", "builtins:SystemExit", "builtins:LookupError"]
    exception = {"classes": classes, "text": "gone", "args": [], "attributes": {}}
    errors = {0: "malformed", 1: {"step": "a", "exception": exception}}
    app.mq.do(SaveStepErrors("default", *message.lease, errors))
    message.release()
    with pytest.raises(mqlite.JobFailed, match="LookupError: gone"):
        job.result()
    assert "this" not in sys.modules


@pytest.mark.parametrize("ending", [ValueError(), mqlite.Retry(), mqlite.Snooze(1)])
@pytest.mark.parametrize("end", [throw, lambda outcome: outcome])
def test_no_ending_outside_of_its_block_clears_an_error_that_has_a_fallback(
    app, calls, caplog, ending, end
):
    endings = [ending]

    def flow():
        calls.fall_back()
        return end(endings.pop()) if endings else None

    run(app, flow, retries=1)
    assert calls == ["first", "second"]
    assert "ran again" not in caplog.text


def test_a_fallback_stays_when_a_later_step_or_wait_fails(app, calls, caplog):
    @app.task(name="flow", retries=1)
    def flow():
        calls.fall_back()
        calls.step("ship", 1)
        current_task().wait_signal("delivered", timeout=1)

    job = flow.enqueue()
    with pytest.raises(mqlite.JobFailed, match="TimeoutError"):
        job.result()
    job.signal("delivered")
    job.retry()
    job.result()
    assert calls == ["first", "second", "ship", "ship"]
    assert "Reject" not in caplog.text


def test_a_failed_fallback_lets_the_retry_start_with_the_first_choice(app, calls):
    def flow():
        with suppress(ConnectionError):
            return calls.step("first", 1)
        return calls.step("second", 1)

    run(app, flow, retries=1)
    assert calls == ["first", "second", "first"]


@pytest.mark.parametrize("rejects", [False, True])
def test_a_first_step_is_retried_after_its_fallback_unless_the_task_rejects(
    app, calls, caplog, rejects
):
    def flow():
        try:
            calls.step("ship", 1)
        except ConnectionError as error:
            calls.step("refund")
            if rejects:
                raise mqlite.Reject("Refunded") from error
            raise

    with suppress(mqlite.JobFailed):
        run(app, flow, retries=1)
    assert calls == ["ship", "refund", "ship"][: 3 - rejects]
    assert "although" not in caplog.text


@pytest.mark.parametrize("which", [0, -1])
def test_one_retry_calls_all_steps_whose_errors_were_collected(app, calls, which):
    def flow():
        errors = []
        for number in range(7):
            try:
                calls.step(str(number), number % 2)
            except ConnectionError as error:
                errors.append(error)
        if errors:
            raise errors[which]

    run(app, flow, retries=1)
    assert "".join(calls) == "0123456135"


@pytest.mark.parametrize("order", ["checkpoint sleep", "sleep checkpoint", "step checkpoint sleep"])
def test_a_loop_that_continues_at_a_checkpoint_keeps_calling_its_step(app, calls, order):
    def flow():
        task = current_task()
        for turn in range(task.restore("turn", 0), 8):
            with suppress(ConnectionError):
                calls.step("poll", 3)
                return
            arguments = {
                "checkpoint": ("turn", turn + 1),
                "sleep": (f"nap {turn}", 1),
                "step": (f"note {turn}", int),
            }
            for method in order.split():
                getattr(task, method)(*arguments[method])

    run(app, flow)
    assert calls == ["poll"] * 4


def test_a_fallback_stays_when_a_checkpoint_changes(app, calls):
    def flow():
        start = current_task().restore("turn", 0)
        calls.fall_back()
        for turn in range(start, 3):
            current_task().checkpoint("turn", turn + 1)
            current_task().sleep(f"nap {turn}", 1)

    run(app, flow)
    assert calls == ["first", "second"]


def test_a_result_that_cannot_be_stored_is_never_computed_again(app, calls):
    def flow():
        for turn in range(3):
            with suppress(Exception):
                current_task().step("charge", lambda: [calls.append(1), app])
            current_task().sleep(f"nap {turn}", 1)
        assert current_task().attempt == 2

    run(app, flow, retries=1)
    assert calls == [1]


@pytest.fixture
def on_file(tmp_path):
    app = mqlite.App()
    with testing.open_file(tmp_path / "app.db") as mq, testing.open_app(app, mq):
        yield app, tmp_path / "app.db"


@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_errors_in_an_open_transaction_survive_its_end(on_file, calls, ending):
    app, path = on_file

    def flow():
        for number in range(20):
            db.execute("BEGIN IMMEDIATE")
            with suppress(ConnectionError):
                calls.step(str(number), 1, on=db)
            current_task().checkpoint("row", number, on=db)
            getattr(db, ending)()
        current_task().sleep("nap", 1)

    with closing(sqlite3.connect(path)) as db:
        run(app, flow)
    assert len(calls) == 20


@pytest.mark.parametrize("begin", ["BEGIN", "SELECT 1"])
def test_a_step_holds_no_lock_before_it_writes(on_file, begin):
    app, path = on_file

    def write_elsewhere(table):
        with closing(sqlite3.connect(path, timeout=1)) as other:
            other.execute(f"CREATE TABLE {table} (x)")
        return table

    async def flow():
        with closing(sqlite3.connect(path)) as db, db:
            db.execute(begin)
            first = await current_task().using(on=db).astep("a", write_elsewhere, "a")
        async with aiosqlite.connect(path) as db:
            await db.execute(begin)
            second = await current_task().using(on=db).astep("b", write_elsewhere, "b")
            await db.commit()
        return first + second

    assert run(app, flow) == "ab"


def test_an_error_in_the_queues_own_transaction_is_replayed(app, calls):
    def flow():
        with app.mq.transaction() as transaction:
            with suppress(ConnectionError):
                calls.step("first", 1, on=transaction)
            calls.step("second", on=transaction)
            with pytest.raises(mqlite.InTransaction, match="on="):
                calls.step("outside")
        current_task().sleep("nap", 1)

    run(app, lambda: [current_task().step("load", int), flow()])
    assert calls == ["first", "second"]


def test_a_failure_is_stored_after_the_transaction_of_a_hook(on_file, calls):
    app, path = on_file

    @app.around_job
    def in_transaction(message):
        with db:
            yield

    def flow():
        failure = None
        try:
            calls.step("first", 1)
        except ConnectionError as error:
            calls.step("second")
            failure = error
        calls.step("book", on=db)
        with pytest.raises(mqlite.InTransaction, match="on="):
            calls.step("outside")
        if failure:
            raise mqlite.Retry from failure

    with closing(sqlite3.connect(path)) as db:
        run(app, flow, retries=1)
    assert calls == ["first", "second", "book", "first", "book"]


@pytest.mark.parametrize("fault", ["other file", "autocommit", "engine", "read-only", "async"])
def test_an_unusable_transaction_is_refused_before_the_function_runs(on_file, calls, fault):
    app, path = on_file
    options = {"isolation_level": "AUTOCOMMIT"} if fault == "autocommit" else {}
    engine = sqlalchemy.create_engine(
        f"sqlite:///{path}{'2' * (fault == 'other file')}", poolclass=sqlalchemy.NullPool, **options
    )

    async def flow():
        async with aiosqlite.connect(path, isolation_level=None) as async_db:
            on = {"engine": engine, "read-only": db, "async": async_db}.get(fault, session)
            await current_task().using(on=on).astep("book", calls.append, 1)

    with Session(engine) as session, closing(sqlite3.connect(path)) as db:
        db.execute("PRAGMA query_only = ON")
        with pytest.raises(mqlite.JobFailed, match=r"mqlite\.errors"):
            run(app, flow)
    assert calls == []


def test_the_timeout_of_an_escalation_is_not_called_final(app, calls):
    def flow():
        calls.step("ask")
        try:
            return current_task().wait_signal("approval", timeout="10m")
        except TimeoutError:
            calls.step("escalate")
            return current_task().wait_signal("override", timeout="10m")

    job = app.task(flow, name="flow").enqueue()
    with pytest.raises(mqlite.JobFailed):
        job.result()
    assert "no retry repeats" not in job.status().error
    job.signal("override", 5)
    job.retry()
    assert job.result() == 5


def test_a_wait_inside_a_step_is_not_retried(app, calls):
    def ask():
        calls.call("mail")
        current_task().sleep("nap", 1)

    with pytest.raises(mqlite.JobFailed, match="is nested in step"):
        app.task(lambda: current_task().step("ask", ask), name="flow").enqueue().result()
    assert calls == ["mail"]
