"""examples/translator streams to a real browser, through a restarted server and a killed worker."""

import json
import os
import signal
import sys
from functools import partial

import pytest
from playwright.sync_api import expect

import test_examples
from support.external import free_port
from support.patience import PATIENCE_S, eventually
from test_examples import EXAMPLES, until_said

pytestmark = pytest.mark.slow
start = test_examples.start
PATIENCE_MS = PATIENCE_S * 1000


def test_pages_arrive_once_each_and_can_be_paused_and_translated_again(chromium, start):
    python = partial(start, sys.executable, "-m", PYTHONPATH=str(EXAMPLES))
    api_url = python("translator.mock_api", "0").stdout.readline().strip()
    port = str(free_port())
    tenant = f"http://127.0.0.1:{port}/acme"

    def serve():
        server = python("uvicorn", "translator.web:api", "--port", port, "--no-access-log")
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
    with chromium.new_context() as browser:
        api, page = browser.request, browser.new_page()
        first = f"{tenant}/documents/{api.post(f'{tenant}/documents', data=texts).json()['id']}"
        page.goto(f"{first}/view")
        page.locator("li").first.wait_for(timeout=PATIENCE_MS)
        kill(worker)
        assert api.post(f"{first}/rerun").status == 409
        kill(server)
        serve(), work()
        expect_whole_document()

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
