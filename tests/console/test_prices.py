"""examples/prices, with three web processes, a worker, a restarted database, nginx and a browser."""

import http.client
import json
import os
import re
import signal
import socket
import sys
from contextlib import ExitStack, closing
from functools import partial
from urllib.parse import urlencode
from uuid import uuid4

import psutil
import psycopg
import pytest
from playwright.sync_api import expect

import mqlite
import test_examples
from support import nginx, postgres
from support.external import free_port
from support.patience import PATIENCE_S, eventually
from test_examples import EXAMPLES, until_said

pytestmark = pytest.mark.slow
start = test_examples.start
PATIENCE_MS = PATIENCE_S * 1000
RESET = "loaded all prices"


class Site:
    """The example's processes, and one connection to each web process."""

    def __init__(self, start, stack, url):
        self.url, self.port, self._stack = url, free_port(), stack
        settings = {"PRICES_URL": url} if url.startswith("postgresql") else {}
        python = partial(start, sys.executable, "-m", PYTHONPATH=str(EXAMPLES), **settings)
        prepare = python("prices.prepare")
        assert (prepare.communicate(timeout=PATIENCE_S)[0], prepare.returncode) == ("", 0)
        python("mqlite", "worker", "prices.forward:workers", "--log-level=error", MQLITE_DB=url)
        self.server = python(
            *("uvicorn", "prices.web:api", "--workers=3", "--timeout-graceful-shutdown=1"),
            *(f"--port={self.port}", "--no-access-log"),
            "--timeout-keep-alive=600",
            # If a process is killed during its health check, uvicorn ignores SIGTERM for this long.
            f"--timeout-worker-healthcheck={int(PATIENCE_S / 2)}",
        )
        pids = []
        for _ in range(3):
            until_said(self.server, "Started server process")
            pids += re.findall(r"Started server process \[(\d+)", self.server.said)
            self.server.said = ""
        self.connections = {int(pid): self._connect_to(pid, pids) for pid in pids}

    def connect(self):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, PATIENCE_S)
        return self._stack.enter_context(closing(connection))

    def _connect_to(self, pid, pids):
        """The processes share a socket, so the others must be stopped while this one accepts."""

        def is_listening():
            return connection.sock or not _is_refused(connection)

        connection = self.connect()
        others = [psutil.Process(int(other)) for other in pids if other != pid]
        with ExitStack() as stopped:
            for other in others:
                other.suspend()
                stopped.callback(other.resume)
            eventually(lambda: all(other.status() == psutil.STATUS_STOPPED for other in others))
            eventually(is_listening)
            assert _request(connection, "GET", "/")[0] == 200
        return connection

    def change(self, id, name, cents):
        path = f"/prices/{id}?{urlencode({'name': name, 'cents': cents})}"
        assert _request(next(iter(self.connections.values())), "PUT", path)[0] == 204

    def read_everywhere(self, id):
        """Returns the set of the processes' error statuses, and pairs of `cents` and `cached`."""
        found = set()
        for pid, connection in self.connections.items():
            status, body = _request(connection, "GET", f"/prices/{id}")
            price = json.loads(body) if status == 200 else {}
            assert price.get("process", pid) == pid
            found.add((price["cents"], price["cached"]) if price else status)
        return found


def _is_refused(connection):
    try:
        connection.connect()
    except ConnectionRefusedError:
        return True
    return False


def _request(connection, method, path):
    connection.request(method, path)
    response = connection.getresponse()
    return response.status, response.read()


@pytest.fixture
def url(request, tmp_path):
    if request.param == "file":
        yield str(tmp_path / "prices.db")
        return
    name = f"prices_{uuid4().hex}"
    with psycopg.connect(postgres.server(), autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    yield f"{postgres.server()}&dbname={name}".replace("postgresql:", "postgresql+psycopg:")
    with psycopg.connect(postgres.server(), autocommit=True) as connection:
        connection.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture
def site(url, start):
    with ExitStack() as stack:
        yield Site(start, stack, url)


@pytest.mark.parametrize("url", ["postgres"], indirect=True)
def test_every_cache_stays_right_through_a_database_restart(site):
    def change_and_expect(cents):
        site.change(1, "tea", cents)
        eventually(lambda: site.read_everywhere(1) == {(cents, True)})

    change_and_expect(100)
    change_and_expect(200)
    postgres.restart()
    change_and_expect(300)
    with postgres.stopped():
        eventually(lambda: site.read_everywhere(1) == {503})
    change_and_expect(400)


@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
def test_a_page_resumes_after_its_process_is_killed(chromium, site):
    def change(id):
        site.change(id, f"<b>tea {id}", id)
        labels.append(f"<b>tea {id}: {id} cents")
        eventually(lambda: next(broadcasts).value == {"id": id})

    def expect_updates():
        expect(page.locator("ol li")).to_have_text([RESET, *labels], timeout=PATIENCE_MS)

    def serving_pid():
        expect(page.get_by_role("status")).to_contain_text("process", timeout=PATIENCE_MS)
        return int(page.get_by_role("status").text_content().split()[-1])

    labels, held = [], []
    with mqlite.open(site.url) as mq, chromium.new_context() as browser:
        broadcasts = mq.follow("prices", heartbeat="1s")
        assert next(broadcasts).kind == "reset"
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{site.port}/", timeout=PATIENCE_MS)
        expect_updates()
        change(1)
        expect_updates()

        # The browser's next request is held, so that it certainly misses the next changes.
        page.route("**/events", lambda route: held.append(route))
        killed = serving_pid()
        del site.connections[killed]
        psutil.Process(killed).kill()
        change(2), change(3)
        eventually(lambda: page.title() and held)  # Playwright runs handlers only during a call.
        expect(page.get_by_role("status")).to_have_text("disconnected", timeout=PATIENCE_MS)
        held[0].continue_()
        change(4)
        expect_updates()
        assert page.locator("ul li").all_text_contents() == labels
        assert serving_pid() != killed

        site.server.send_signal(signal.SIGTERM)  # The page's stream is still open.
        output, _ = site.server.communicate(timeout=PATIENCE_S)
        assert output.count("Application shutdown complete") >= 2, output


KILLED_FORWARDER = """
import os, mqlite
from prices.forward import app, workers

def broadcast_and_die(*arguments):
    broadcast(*arguments)
    os._exit(9)

broadcast, app.mq.broadcast = app.mq.broadcast, broadcast_and_die
workers.run(app.mq)
"""


def test_a_page_behind_nginx_survives_a_deploy_a_kill_and_odd_clients(chromium, start, tmp_path):
    def serve():
        server = python("-m", "uvicorn", "prices.web:api", f"--port={port}", "--no-access-log")
        until_said(server, "running on")
        return server

    def change(cents):
        assert browser.request.put(f"{url}/prices/7?name=tea&cents={cents}").status == 204

    def expect_text(selector, texts):
        expect(page.locator(selector)).to_have_text(texts, timeout=PATIENCE_MS)

    python, port = partial(start, sys.executable, PYTHONPATH=str(EXAMPLES)), free_port()
    assert python("-m", "prices.prepare").wait(PATIENCE_S) == 0
    server = serve()
    with (
        nginx.tls_proxy(port, tmp_path) as url,
        chromium.new_context(ignore_https_errors=True) as browser,
        mqlite.open(tmp_path / "prices.db") as mq,
        socket.create_connection(("127.0.0.1", port)) as slow_client,
    ):
        slow_client.sendall(b"GET /events HTTP/1.1\r\nHost: test\r\n\r\n")  # It never reads.
        page = browser.new_page()
        page.goto(url, timeout=PATIENCE_MS)
        expect_text("ol li", [RESET])

        # The worker dies between its broadcast and the settlement, so the value comes again.
        change(450)
        assert python("-c", KILLED_FORWARDER).wait(PATIENCE_S) == 9
        python("-m", "mqlite", "worker", "prices.forward:workers", "--db=prices.db")
        updates = [RESET, "tea: 450 cents", "tea: 450 cents"]
        expect_text("ol li", updates)

        os.killpg(server.pid, signal.SIGKILL)
        nginx.wait_for_502(tmp_path)
        save = "from prices.database import save; save(7, 'tea', 500)"
        assert python("-c", save).wait(PATIENCE_S) == 0
        serve()
        expect_text("ol li", [*updates, "tea: 500 cents"])

        mq.broadcast("prices", "an odd value")
        expect_text("ol li", [*updates, "tea: 500 cents", RESET])
        change(600), change(600)
        expect_text("ul li", ["tea: 600 cents"])
        eventually(lambda: browser.request.get(f"{url}/prices/7").json()["cached"])
        assert browser.request.get(f"{url}/prices/7").json()["cents"] == 600
