"""examples/translator with odd responses, large documents and long pauses, on the test clock.

`console/test_translator.py` runs it with real processes.
"""

import importlib
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest
from fastapi.testclient import TestClient

from mqlite import testing
from test_examples import EXAMPLES

pytestmark = pytest.mark.slow
OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
REFUSED = b"HTTP/1.1 429 Too Many Requests\r\n"


class Api(BaseHTTPRequestHandler):
    """Sends each of the server's `responses` as it is, and then translates."""

    def do_POST(self):
        text = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.calls.append(self.headers["Idempotency-Key"])
        usual = OK + b"Used-Tokens: 2\r\nContent-Length: %d\r\n\r\n%b" % (len(text), text.upper())
        self.wfile.write(self.server.responses.pop(0) if self.server.responses else usual)


@pytest.fixture
def api():
    with HTTPServer(("127.0.0.1", 0), Api) as server:
        server.calls, server.responses = [], []
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def site(api, tmp_path, monkeypatch):
    def post(path, pages=None, key=None):
        response = client.post(path, json=pages, headers={"Idempotency-Key": key} if key else {})
        return f"/acme/documents/{response.json()['id']}"

    def work(times=3, pause="1m"):
        for _ in range(times):
            testing.work(app)
            testing.later(app, pause)

    def outcome(document):
        work()
        status = client.get(document).json()
        return status["result"] if status["state"] == "completed" else status["error"]

    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.setenv("TRANSLATOR_API", f"http://127.0.0.1:{api.server_port}")
    web = importlib.import_module("translator.web")
    app = web.app
    with testing.open_app(app), TestClient(web.api) as client:
        yield SimpleNamespace(app=app, client=client, post=post, work=work, outcome=outcome)
    for name in [name for name in sys.modules if name.partition(".")[0] == "translator"]:
        del sys.modules[name]


def test_a_book_is_translated_whole_with_one_call_for_each_page(site, api):
    pages = [f"page {number} " + "lorem ipsum " * 200 for number in range(300)]
    document = site.post("/acme/documents", pages)
    assert site.outcome(document) == [page.upper() for page in pages]
    assert len(api.calls) == 300


@pytest.mark.parametrize(
    ("response", "calls"),
    [
        (OK + b"Content-Length: 7\r\n\r\nONE", 2),
        (CHUNKED + b"3\r\nONE\r\n", 2),
        (CHUNKED + b"7\r\nONE", 2),
        (b"HTTP/1.1 500 Error\r\n\r\noops", 2),
        (OK + b"\r\nONE TWO", 1),
        (OK + b"Used-Tokens: n/a\r\n\r\nONE TWO", 1),
    ],
    ids=["cut", "cut after a chunk", "cut in a chunk", "500", "no usage", "odd usage"],
)
def test_only_a_whole_response_counts_and_is_paid_once(site, api, response, calls):
    api.responses.append(response)
    assert site.outcome(site.post("/acme/documents", ["one two"])) == ["ONE TWO"]
    assert (len(api.calls), len(set(api.calls))) == (calls, 1)


def test_a_character_may_span_two_chunks(site, api):
    api.responses.append(CHUNKED + b"1\r\n\xc3\r\n1\r\n\x89\r\n0\r\n\r\n")
    assert site.outcome(site.post("/acme/documents", ["é"])) == ["É"]


@pytest.mark.parametrize("header", [b"", b"Retry-After: Fri, 31 Dec 2027 23:59:59 GMT\r\n"])
def test_a_429_without_seconds_is_snoozed(site, api, header):
    api.responses.append(REFUSED + header + b"\r\n")
    document = site.post("/acme/documents", ["one"])
    testing.work(site.app)
    [page] = site.app.mq.list_children(document.rpartition("/")[2], "pages")
    assert (page.state, page.error) == ("scheduled", "")
    assert site.outcome(document) == ["ONE"]


def test_a_translation_that_cannot_be_stored_is_not_paid_again(site, api):
    api.responses.append(OK + b"\r\n" + b"x" * 2**20)
    assert "the limit is 1048576" in site.outcome(site.post("/acme/documents", ["one"]))
    assert len(api.calls) == 1


def test_a_run_with_a_stored_translation_gives_its_estimate_back(site, api):
    used = []

    @site.app.around_job
    def fail_once(message):
        yield
        if message.subject.endswith(".page"):
            used.append(site.app.mq.list_limits()[0].quota_used)
            if len(used) == 1:
                raise OSError

    assert site.outcome(site.post("/acme/documents", ["word " * 100])) == ["WORD " * 100]
    assert (len(api.calls), used) == (1, [2, 1])


def test_a_double_submit_with_a_key_is_translated_once(site, api):
    document = site.post("/acme/documents", ["one"], "a")
    assert site.post("/acme/documents", ["one"], "a") == document
    assert site.outcome(document) == ["ONE"]
    assert site.post("/acme/documents", ["one"], "a") == document
    rerun = site.post(f"{document}/rerun", key="b")
    assert site.post(f"{document}/rerun", key="b") == rerun
    assert (site.outcome(rerun), len(api.calls)) == (["ONE"], 2)

    assert site.outcome(site.post("/acme/documents", ["two"], "a")) == ["TWO"]
    assert site.post("/globex/documents", ["one"], "a") != document
    assert site.post("/acme/documents", ["one"]) != site.post("/acme/documents", ["one"])


@pytest.mark.parametrize("is_rerun", [False, True])
@pytest.mark.parametrize("paused", ["tenant", "limit"])
def test_an_upload_outlasts_a_pause_of_days_and_is_then_removed(site, tmp_path, paused, is_rerun):
    def pause(is_paused):
        if paused == "tenant":
            site.client.request("PUT" if is_paused else "DELETE", "/acme/pause")
        else:
            site.app.mq.set_limit("api", paused=is_paused)

    document = site.post("/acme/documents", ["one"])
    if is_rerun:
        site.work()
        document = site.post(f"{document}/rerun")
    pause(True)
    site.work(40, "1d")
    pause(False)
    assert site.outcome(document) == ["ONE"]
    site.work(2, "1h")
    assert list((tmp_path / "uploads").iterdir()) == []


def test_a_failed_document_keeps_its_upload_for_a_retry(site, api, tmp_path):
    api.responses += [b"HTTP/1.1 503 Down\r\n\r\n"] * 10
    document = site.post("/acme/documents", ["one"])
    site.work(20, "1d")
    assert site.client.get(document).json()["state"] == "failed"
    site.app.mq.retry_job(document.rpartition("/")[2])
    assert site.outcome(document) == ["ONE"]
    site.work(2, "1h")
    assert list((tmp_path / "uploads").iterdir()) == []


def test_a_timestamp_in_retry_after_delays_a_page_by_hours(site, api):
    api.responses.append(REFUSED + b"Retry-After: 1799033000\r\n\r\n")
    document = site.post("/acme/documents", ["one"])
    site.work(3, "1h")
    assert site.outcome(document) == ["ONE"]
