"""The errors of real libraries keep a task on its branch, and their credentials are not stored."""

import sys
from base64 import b64encode

import httpx2 as httpx
import psycopg
import pytest
import requests
from urllib3.exceptions import ReadTimeoutError

from mqlite import current_task
from mqlite.requests.resumable import SaveStepErrors
from support import postgres
from tasks.library_errors import ERRORS, SECRET, Problem, Quiet, Refused, serving, throw, with_httpx


@pytest.fixture(scope="module", autouse=True)
def provider():
    with serving():
        yield


def read_in_two_runs(app, fail, read):
    seen = []

    @app.task(name="flow", retries=0, strict_steps=True)
    def flow():
        try:
            current_task().step("call", fail)
        except Exception as error:
            seen.append((type(error), str(error), repr(read(error))))
        current_task().sleep("nap", 1)

    flow.using(id="job").enqueue().result()
    with app.mq.transaction() as tx:
        rows = tx.execute("SELECT value FROM mqlite_checkpoints WHERE kind = 'error'").fetchall()
    stored = b"".join(value for (value,) in rows)
    assert stored
    assert SECRET.encode() not in stored
    assert not any(b64encode(SECRET.encode()[n : n + 9]) in stored for n in range(3))
    return seen


@pytest.mark.parametrize("kind", ERRORS)
def test_a_handler_reads_the_same_in_each_run(app, caplog, kind):
    first, second = read_in_two_runs(app, *ERRORS[kind])
    assert first == second
    assert "step 'call'" not in caplog.text
    assert not app.mq.get_job("job").warning


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, "['23514', 'short']"), ({"user": "nobody", "password": SECRET}, "[None, None]")],
)
def test_psycopg_keeps_its_diagnostics(app, options, expected):
    def fail():
        with psycopg.connect(postgres.server(), **options) as db:
            db.execute("CREATE TEMP TABLE t (x int CONSTRAINT short CHECK (x < 3))")
            db.execute("INSERT INTO t VALUES (length(%s))", [SECRET])

    first, second = read_in_two_runs(app, fail, lambda e: [e.sqlstate, e.diag.constraint_name])
    assert first == second
    assert second[2] == expected


def test_logged_headers_lack_their_cookies_with_a_warning(app, caplog):
    _, second = read_in_two_runs(app, with_httpx, lambda error: dict(error.response.headers))
    assert "'retry-after': '7', 'set-cookie': <not stored>" in second[2]
    assert "shortened form" in caplog.text
    assert "shortened form" in app.mq.get_job("job").warning


SENT = {"User-Agent": "shop", "X-Shop": SECRET}


@pytest.mark.parametrize("error_class", [Refused, Quiet])
@pytest.mark.parametrize(
    "part",
    [
        SENT,
        requests.structures.CaseInsensitiveDict(SENT),
        httpx.Headers(SENT),
        httpx.Headers(SENT).raw,
        {"pwd": SECRET, "jwt": SECRET, "DB_PASS": SECRET},
        f"Server=db;Pwd={SECRET}",
        f"/pay?key={SECRET}",
        [f"/pay?key={SECRET}"],
        requests.ReadTimeout(ReadTimeoutError(None, f"/pay?k={SECRET}", "late")),
    ],
    ids=lambda part: type(part).__name__,
)
def test_a_secret_is_not_stored_under_a_harmless_name(app, error_class, part):
    first, second = read_in_two_runs(app, lambda: throw(error_class(part)), bool)
    assert first == second


def test_a_logged_url_lacks_its_query_with_a_warning(app, caplog):
    error = Refused(f"https://shop.test/pay?key={SECRET}")
    _, second = read_in_two_runs(app, lambda: throw(error), lambda error: f"{error.problem}")
    assert second[2] == "'https://shop.test/pay?<not stored>'"
    assert "shortened form" in caplog.text
    assert "shortened form" in app.mq.get_job("job").warning


@pytest.mark.parametrize("wrap", [str, lambda link: {"links": [link]}, Problem])
def test_the_applications_own_error_keeps_its_link(app, wrap):
    error = Refused(wrap("https://bank.test/confirm?id=7&country_code=de"))
    first, second = read_in_two_runs(app, lambda: throw(error), lambda error: f"{error.problem}")
    assert first == second
    assert not app.mq.get_job("job").warning


def test_a_link_with_a_credential_or_from_a_library_is_not_stored(app):
    names = "sig", "X-Amz-Signature", "key", "code", "auth_code", "token", "next=%2F%3Fapi_key%3D&a"
    links = [f"/confirm?id=7&{name}={SECRET}" for name in names]
    url = f"https://shop.test/?k={SECRET}"
    error = Refused([*links, httpx.URL(url), ReadTimeoutError(None, url, "late")])
    read_in_two_runs(app, lambda: throw(error), bool)
    assert not app.mq.get_job("job").warning


def test_a_huge_text_is_cut_with_a_warning(app, caplog):
    first, second = read_in_two_runs(app, lambda: throw(ValueError("x" * 99_000)), bool)
    assert second[1] == first[1][:50_000]
    assert "shortened form" in caplog.text
    assert "shortened form" in app.mq.get_job("job").warning


@pytest.mark.parametrize("name", ["this:Thing", "subprocess:Popen", "functools:partial"])
def test_a_stored_object_is_never_imported_callable_or_a_resource(app, name):
    @app.task(name="flow")
    def flow():
        with pytest.raises(KeyError) as caught:
            current_task().step("a", int)
        return type(caught.value.part).__name__

    job = flow.enqueue()
    [message] = app.mq.receive("default")
    part = ["unstored", {"_parts": {"class": name, "content": None}}]
    error = {"classes": ["builtins:KeyError"], "text": "", "args": [], "attributes": {"part": part}}
    app.mq.do(SaveStepErrors("default", *message.lease, {0: {"step": "a", "exception": error}}))
    message.release()
    assert job.result() == "UnstoredValue"
    assert "this" not in sys.modules


SERVICE = """
import sys, mqlite
from mqlite import testing
from tasks.library_errors import ERRORS, serving

app, calls = mqlite.App(retries=0), []

@app.task(name="flow")
def flow():
    seen = []
    for kind, (fail, _) in ERRORS.items():
        try:
            mqlite.current_task().step(kind, lambda: [calls.append(kind), fail()])
        except Exception as error:
            seen.append([type(error).__name__, str(error), kind in ("httpx", "requests") and error.response.status_code])
    assert seen == mqlite.current_task().step("seen", lambda: seen)
    mqlite.current_task().wait_signal("go")

del ERRORS["pydantic hidden"]  # A second rerun would extend to all steps of the loop.
with serving(), testing.open_file(sys.argv[1]) as mq, testing.open_app(app, mq):
    job = flow.using(id="one").enqueue()
    if job.duplicate:
        job.signal("go")
    testing.work(app)
    print(job.status().state, *calls)
"""
