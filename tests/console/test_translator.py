"""examples/translator streams to a browser, through nginx, a restarted server and a killed worker."""

import json
import os
import runpy
import signal
import socket
import sys
import threading
from functools import partial

import pytest
from playwright.sync_api import expect

import test_examples
from support import nginx
from support.external import free_port
from support.patience import PATIENCE_S, eventually
from test_examples import EXAMPLES, until_said

pytestmark = pytest.mark.slow
start = test_examples.start
PATIENCE_MS = PATIENCE_S * 1000
HELD = "a page whose response is held back"


@pytest.fixture
def mock_api():
    """The example's mock. It lists the paid pages, and holds back `HELD` until `released`."""
    mock = runpy.run_path(str(EXAMPLES / "translator/mock_api.py"))

    class Handler(mock["Handler"]):
        def process(self, text, tokens):
            server.paid.append(text)
            return 200

        def end_headers(self):
            if self.headers["Content-Length"] == str(len(HELD)):
                server.holding.set()
                server.released.wait(PATIENCE_S)
            super().end_headers()

    with mock["Server"](("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = False
        server.paid, server.holding, server.released = [], threading.Event(), threading.Event()
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield server
        server.released.set()
        server.shutdown()
        thread.join()


def test_pages_arrive_once_each_and_can_be_paused_and_translated_again(
    chromium, start, mock_api, tmp_path
):
    python = partial(start, sys.executable, "-m", PYTHONPATH=str(EXAMPLES))
    api_url, port = f"http://127.0.0.1:{mock_api.server_port}", free_port()

    def serve():
        server = python("uvicorn", "translator.web:api", f"--port={port}", "--no-access-log")
        until_said(server, "running on")
        return server

    def work():
        command = ("worker", "translator.jobs:app", "--processes=1", "--log-level=error")
        return python("mqlite", *command, TRANSLATOR_API=api_url)

    def kill(process):
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def expect_whole_document():
        expect(page.get_by_role("status")).to_have_text("completed", timeout=PATIENCE_MS)
        assert page.locator("li").all_text_contents() == [text.upper() for text in texts]

    server, worker, texts = serve(), work(), [f"<b>page {n}" for n in range(12)]
    with (
        nginx.tls_proxy(port, tmp_path) as url,
        chromium.new_context(ignore_https_errors=True) as browser,
        socket.create_connection(("127.0.0.1", port)) as slow_client,
    ):
        slow_client.sendall(
            b"POST /slow/documents HTTP/1.1\r\nHost: test\r\nContent-Length: 99\r\n\r\n["
        )
        api, page, tenant = browser.request, browser.new_page(), f"{url}/acme"
        texts.append(HELD)
        first = f"{tenant}/documents/{api.post(f'{tenant}/documents', data=texts).json()['id']}"
        page.goto(f"{first}/view")
        expect(page.locator("li")).to_have_count(12, timeout=PATIENCE_MS)
        assert "/events" not in (tmp_path / "access.log").read_text(), "the stream is still open"
        assert mock_api.holding.wait(PATIENCE_S)
        kill(worker)  # The API has been paid, and the step is not stored.
        mock_api.released.set()
        assert api.post(f"{first}/rerun").status == 409
        kill(server)
        nginx.wait_for_502(tmp_path)
        serve(), work()
        expect_whole_document()
        assert sorted(mock_api.paid) == sorted(texts)

        assert api.put(f"{tenant}/pause").status == 204
        second = f"{tenant}/documents/{api.post(f'{first}/rerun').json()['id']}"
        other = f"{tenant}-other/documents"
        other += f"/{api.post(other, data=['x']).json()['id']}"
        eventually(lambda: api.get(other).json()["result"] == ["X"])
        assert api.get(second).json()["pages"] == 0
        assert api.get(second.replace("acme", "acme-other") + "/events").status == 404
        page.goto(f"{second}/view")
        assert api.delete(f"{tenant}/pause").status == 204
        expect_whole_document()


def test_the_view_shows_only_the_last_run_of_each_step(chromium):
    events = [("a", 1, "Rent "), ("a", 1, "is high. "), ("b", 1, "You"), ("b", 2, "Leave.")]
    stream = "".join(
        f"data: {json.dumps({'page': 1, 'step': step, 'run': run, 'text': text})}\n\n"
        for step, run, text in events
    )
    with chromium.new_context() as browser:
        page = browser.new_page()
        page.route("**/view", lambda route: route.fulfill(path=EXAMPLES / "translator/view.html"))
        page.route(
            "**/events",
            lambda route: route.fulfill(
                content_type="text/event-stream", body=f"{stream}event: end\ndata: completed\n\n"
            ),
        )
        page.goto(f"http://127.0.0.1:{free_port()}/view")
        expect(page.locator("li")).to_have_text("Rent is high. Leave.", timeout=PATIENCE_MS)
