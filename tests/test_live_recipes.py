"""The code of the guides to broadcasts, job events and limits, with real servers where it needs one,
and the commands that start their examples."""

import ast
import json
import os
import re
import shutil
import sys
import urllib.request
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import requests
from websockets.sync.client import connect

import mqlite
import test_examples
from docs import pages
from mqlite import testing
from processes.test_servers import GUNICORN, Server
from support.external import free_port, program
from support.nginx import wait_for_port
from support.patience import PATIENCE_S, eventually
from test_examples import EXAMPLES, fetched

start = test_examples.start


def recipe(page, words):
    blocks = re.findall(
        r"^```python[ run]*\n(.*?)^```$", pages.text(f"docs/{page}.md"), re.M | re.S
    )
    [block] = [block for block in blocks if words in block]
    return block


def serve(start, *arguments, **environment):
    port = free_port()
    server = start(sys.executable, "-m", "uvicorn", *arguments, f"--port={port}", **environment)
    wait_for_port(port)
    return server, f"127.0.0.1:{port}"


@pytest.fixture
def app():
    app = mqlite.App()
    with testing.open_app(app):
        yield app


@pytest.fixture
def limits(app):
    """The names of the guide to limits, with mocks for the reader's own."""
    names = {"__name__": "guide", "app": app, "mqlite": mqlite}
    names |= {"llm": Mock(), "send_mail": Mock(return_value=None), "http": Mock()}
    names["llm"].return_value = SimpleNamespace(text="red", usage=SimpleNamespace(total_tokens=50))
    for words in ("def complete(", "def mail_answer(", "def retry_after(", "def fetch_contact("):
        exec(recipe("rate-limits", words), names)
    return SimpleNamespace(**names)


def test_a_retry_after_the_step_counts_neither_the_estimate_nor_the_stored_cost(app, limits):
    limits.send_mail.side_effect = [OSError, OSError, None]
    limits.mail_answer.enqueue("Name a color").result()
    assert (limits.llm.call_count, app.mq.list_limits()[0].quota_used) == (1, 50 + 1 + 1)


@pytest.mark.parametrize("task", ["complete", "mail_answer"])
def test_a_response_without_its_usage_is_paid_once_and_keeps_the_estimate(app, limits, task):
    limits.llm.return_value.usage = None
    getattr(limits, task).enqueue("Name a color").result()
    assert (limits.llm.call_count, app.mq.list_limits()[0].quota_used) == (1, 603)


def test_a_contact_is_fetched_after_odd_refusals_and_an_error_page(limits, caplog):
    def response(status, headers):
        response = requests.Response()
        response.status_code, response.headers, response._content = status, headers, b"%d" % status
        return response

    waits = [{}, {"Retry-After": "Fri, 31 Dec 2027 23:59:59 GMT"}, {"Retry-After": "0"}]
    waits.append({"Retry-After": "1799033000"})
    refusals = [response(429, headers) for headers in waits]
    limits.http.get.side_effect = [*refusals, response(500, {}), response(200, {})]
    assert limits.fetch_contact.enqueue("/1").result("1h") == "200"
    assert caplog.text.count("handler failed") == 1


def test_text_of_skips_events_without_text(app):
    @app.task
    def answer():
        for value in ("parsed", {"text": "Forty"}, {"page": 1}, "text", None, {"text": "-two"}):
            mqlite.current_task().emit(value)

    exec(recipe("live", "def text_of"), names := {})
    assert names["text_of"](answer.enqueue().events()) == "Forty-two"


DJANGO_SITE = """
import django
django.setup()
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.urls import path
from {tasks} import task

@task
def document():
    task = mqlite.current_task()
    task.emit("parsed")
    task.emit(dict(step=2))
    task.step("speak", task.emit, dict(text="Hello"))

{view}
settings.ROOT_URLCONF, settings.ALLOWED_HOSTS = "live", ["127.0.0.1"]
urlpatterns = [path("<id>", events)]
application = get_asgi_application()
"""
DJANGO_JOB = """
import live
from django.core.management import call_command
call_command("migrate", verbosity=0)
print(live.document.enqueue().id, flush=True)
call_command("mqlite_worker")
"""


@pytest.mark.slow
def test_djangos_stream_names_each_events_run_and_resumes(start, tmp_path):
    tasks = "django.tasks" if find_spec("django.tasks") else "django_tasks"
    view = recipe("live", "async def events")
    (tmp_path / "live.py").write_text(DJANGO_SITE.format(tasks=tasks, view=view))
    paths = os.pathsep.join([str(EXAMPLES / "django_site"), str(tmp_path)])
    settings = {"DJANGO_SETTINGS_MODULE": "shop.settings", "PYTHONPATH": paths}
    worker = start(sys.executable, "-c", DJANGO_JOB, **settings)
    id = worker.stdout.readline().strip()
    _, address = serve(start, "live:application", **settings)

    def read(headers):
        request = urllib.request.Request(f"http://{address}/{id}", headers=headers)
        with urllib.request.urlopen(request, timeout=PATIENCE_S) as response:
            assert response.headers["X-Accel-Buffering"] == "no"
            return response.read().decode().split("\n\n")

    events = read({})
    assert [json.loads(event.partition("data: ")[2]) for event in events[:3]] == [
        {"value": "parsed", "job_id": id, "step": "", "run": 1},
        {"job_id": id, "step": 2, "run": 1},
        {"text": "Hello", "job_id": id, "step": "speak", "run": 1},
    ]
    assert events[3:] == ["event: end\ndata: completed", ""]
    assert read({"Last-Event-ID": events[0].split()[1]}) == events[1:]


ROOMS = """
import mqlite
from fastapi import FastAPI

app, api = mqlite.App("rooms.db"), FastAPI()
"""


@pytest.mark.slow
def test_a_room_loses_neither_a_members_first_messages_nor_its_last(start, tmp_path):
    def received(socket, count):
        return [json.loads(socket.recv(PATIENCE_S))["text"] for _ in range(count)]

    (tmp_path / "rooms.py").write_text(ROOMS + recipe("broadcasts", "@api.websocket"))
    servers = [serve(start, "rooms:api", "--log-level=error") for _ in range(2)]
    here, there = (f"ws://{address}/rooms/tea" for _, address in servers)
    texts = [str(number) for number in range(20)]
    with connect(here, proxy=None) as listener:
        for text in texts:
            with connect(there, proxy=None) as visitor:
                visitor.send(text)
                assert received(visitor, 1) == received(listener, 1) == [text]
        with connect(there, proxy=None, max_queue=None) as visitor:
            for text in texts:
                visitor.send(text)
            visitor.send(b"binary")
        assert received(listener, len(texts)) == texts
    for server, _ in servers:
        server.terminate()
        assert server.communicate(timeout=PATIENCE_S)[0] == ""


PRICES = """
import pathlib, mqlite

app, loads = mqlite.App("prices.db"), []

def load(id):
    loads.append(id)
    return pathlib.Path("price").read_text()
"""
WSGI_SITE = """
import os
from cached_prices import get_price
from prices.database import loads

def application(environ, start_response):
    before = len(loads)
    price = get_price(7)
    start_response("200 OK", [])
    return [f"{os.getpid()} {price} {'cached' if len(loads) == before else 'loaded'}".encode()]
"""


@pytest.mark.slow
def test_each_gunicorn_worker_follows_in_its_own_thread(tmp_path):
    def expect_everywhere(price):
        def is_cached_by_both():
            pid, *state = server.ask("").split()
            states[pid] = state
            return [*states.values()] == [[price, "cached"]] * 2

        states = {}
        eventually(is_cached_by_both)

    (tmp_path / "prices").mkdir()
    (tmp_path / "prices/database.py").write_text(PRICES)
    (tmp_path / "wsgi.py").write_text(WSGI_SITE)
    for name in ("cached_prices.py", "gunicorn.conf.py"):
        (tmp_path / name).write_text(recipe("broadcasts", f"# {name}"))
    (tmp_path / "price").write_text("100")
    command = f"{GUNICORN} --preload wsgi"
    with Server(command, tmp_path) as server, mqlite.open(tmp_path / "prices.db") as mq:
        expect_everywhere("100")
        for price, value in [("200", "an odd value"), ("300", {"id": 7})]:
            (tmp_path / "price").write_text(price)
            mq.broadcast("prices", value)
            expect_everywhere(price)
        server.stop()


def first_commands(file):
    return (
        ast.get_docstring(ast.parse((EXAMPLES / file).read_text())).split("\n\n")[-1].splitlines()
    )


@pytest.fixture
def shell(start, tmp_path):
    """Types commands in a clone, on free ports."""

    def type_in(commands):
        script = "\n".join(commands).replace("mock_api", f"mock_api {api_port}")
        script = script.replace(":8000", f":{port}")
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        settings = {"UVICORN_PORT": str(port), "TRANSLATOR_API": f"http://127.0.0.1:{api_port}"}
        assert start("sh", "-ec", script, PATH=path, **settings).wait(PATIENCE_S) == 0
        return f"http://127.0.0.1:{port}"

    program("curl")
    port, api_port = free_port(), free_port()
    shutil.copytree(EXAMPLES, tmp_path / "examples")
    return type_in


@pytest.mark.slow
def test_the_first_lines_of_prices_run_as_typed(shell, tmp_path):
    commands = first_commands("prices/__init__.py")
    for file in ("web", "forward", "prepare"):
        others = " && ".join(first_commands(f"prices/{file}.py")).split(" && ")
        assert {line.rstrip(" &") for line in others} <= {line.rstrip(" &") for line in commands}
    assert fetched(f"{shell(commands)}/prices/7")["cents"] == 450
    with mqlite.open(tmp_path / "examples/prices.db") as mq:
        loop = mq.follow("prices", after="0-0", heartbeat="1s")
        eventually(lambda: next(loop).value == {"id": 7})


@pytest.mark.slow
def test_the_first_lines_of_the_translator_run_as_typed(shell, tmp_path):
    commands = first_commands("translator/jobs.py")
    assert first_commands("translator/__init__.py")[:4] == commands
    url = shell(commands)
    [upload] = (tmp_path / "uploads").iterdir()
    eventually(lambda: fetched(f"{url}/acme/documents/{upload.name}")["result"] == ["ONE", "TWO"])
