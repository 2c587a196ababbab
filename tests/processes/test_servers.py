"""A queue that is opened at import, under real application servers."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import psutil
import pytest

import mqlite
from processes.others import write_lock
from support import external, postgres

INSTALL = "pip install --group servers"
GUNICORN = "gunicorn --no-control-socket --bind fd://{fd} --workers 2"
GEVENT = f"{GUNICORN} -k gevent"
UWSGI = "uwsgi --http-socket fd://{fd} --processes 2 --die-on-term --need-app -L -H {prefix}"
SERVERS = {
    "sync": (f"{GUNICORN} webapp", ""),
    "sync-preload": (f"{GUNICORN} --preload webapp", ""),
    "gthread-preload": (f"{GUNICORN} --threads 4 --preload webapp", ""),
    "gevent": (f"{GEVENT} webapp", ""),
    "gevent-preload": (f"{GEVENT} --preload webapp", ""),
    "gevent-before-import": (f"{GEVENT} --preload webapp", "before_import"),
    "gevent-before-open": (f"{GEVENT} --preload webapp", "before_open"),
    "gevent-after-open": (f"{GEVENT} --preload webapp", "after_open"),
    "gevent-without-fork": ("python -m webapp {fd}", "after_open"),
    "uwsgi": (f"{UWSGI} --master --threads 2 --module webapp", ""),
}
BROKER = """
import os, mqlite
mq = mqlite.open(os.environ["DATABASE"])
broker = mqlite.asgi(mq, tokens="off")

async def app(scope, receive, send):
    if scope.get("path") != "/pid/":
        return await broker(scope, receive, send)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"%d" % os.getpid()})
"""


class Server:
    """A server on a socket of the test's, so that requests wait until a worker is ready."""

    def __init__(self, command, folder, **environment):
        name, *arguments = command.split()
        program = Path(sys.executable).with_name(name)
        if name == "uwsgi" and sys.version_info >= (3, 15):
            pytest.skip("uWSGI does not build on Python 3.15")
        if not (program.exists() and find_spec("gevent")):
            external.missing(f"{name} or gevent", INSTALL)
        self.log = folder / "server.log"
        paths = [str(Path(__file__).parent), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
        with socket.create_server(("127.0.0.1", 0)) as listener, self.log.open("a") as log:
            self.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            self.process = subprocess.Popen(
                [program, *(a.format(fd=listener.fileno(), prefix=sys.prefix) for a in arguments)],
                cwd=folder,
                env=os.environ | environment | {"PYTHONPATH": os.pathsep.join(paths)},
                pass_fds=[listener.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        print(self.log.read_text())

    def ask(self, path):
        with build_opener(ProxyHandler({})).open(f"{self.url}/{path}", timeout=30) as response:
            return response.read().decode()

    def workers(self, number):
        """The workers, once each has answered."""
        found = set()
        with ThreadPoolExecutor(4) as pool:
            until(lambda: found.update(pool.map(self.ask, ["pid/"] * 4)) or len(found) == number)
        return [psutil.Process(int(pid)) for pid in found]

    def stop(self):
        self.process.terminate()
        assert self.process.wait(60) == 0
        assert not re.search("Traceback|WrongProcess|not be written|wake-ups", self.log.read_text())


def until(holds):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def bodies(mq, queue):
    return sorted(each.body.decode() for each in mq.peek(queue, max_messages=256))


@pytest.fixture
def database(backend, path):
    return postgres.fresh_schema() if backend == "postgres" else str(path)


@pytest.fixture
def neighbour(database):
    """The test's own handle, which answers calls and runs jobs."""
    with mqlite.open(database) as mq, ThreadPoolExecutor(2) as pool:
        for queue in ("sent", "idle", "jobs", "echo", "held"):
            mq.create_queue(queue, lock_duration="1h")
        mq.subscribe("topic", "published")
        echo, jobs = mq.receiver("echo", concurrency=8), mq.receiver("jobs", concurrency=8)
        pool.submit(echo.run, lambda message: message.body.decode())
        pool.submit(jobs.run, lambda message: message.json())
        yield mq
        echo.stop()
        jobs.stop()


@contextmanager
def locked(database):
    if database.startswith("postgresql"):
        with postgres.messages_locked(database):
            yield
    else:
        with write_lock(database):
            yield


def ask_all(server, actions, round_):
    """Each request must get its own answer. Returns the names that were used."""
    asked = [(action, f"{action}-{round_}-{n}") for n in range(4) for action in actions]
    names = [name for _, name in asked]
    with ThreadPoolExecutor(12) as pool:
        assert list(pool.map(server.ask, map("/".join, asked))) == names
    return names


@pytest.mark.parametrize("kind", SERVERS)
@pytest.mark.parametrize("backend", ["file", "postgres", "http"])
def test_a_queue_opened_at_import(backend, kind, database, neighbour, tmp_path):
    command, patch = SERVERS[kind]
    actions = ["send", "enqueue", "result", "receive", "call", "publish"]
    with ExitStack() as stack:
        address = database
        if backend == "http":
            address = stack.enter_context(neighbour.serving(tokens="off"))
        else:
            actions.append("transaction")
        server = stack.enter_context(Server(command, tmp_path, DATABASE=address, PATCH=patch))
        first = server.workers(1 if kind == "gevent-without-fork" else 2)
        names = ask_all(server, actions, 1)
        if backend != "http":
            # Apart from transactions that yield: sqlite3 waits in C, and blocks all greenlets.
            names += ask_all(server, [*actions[:-1], "outbox"], "outbox")
        with locked(database):
            assert server.ask("begin_send/send-late") == "send-late"
        until(lambda: "send-late" in bodies(neighbour, "sent"))

        if "--preload" in command or "--master" in command:
            until(lambda: len(bodies(neighbour, "published")) >= 5)
            if patch:  # a patched master misses the death of a worker
                server.process.send_signal(signal.SIGTTIN)
            else:
                for worker in first:
                    worker.kill()
            server.workers(3 if patch else 2)
            names += ask_all(server, actions, 2)
        if kind == "uwsgi":  # the workers that were killed did not end their master's lease
            assert neighbour.stats("held").locked == 1
        server.stop()

    sent = [name for name in names if name.startswith(("send", "transaction", "outbox"))]
    assert bodies(neighbour, "sent") == sorted([*sent, "send-late"])
    published = [name for name in bodies(neighbour, "published") if not name.startswith("import")]
    assert published == sorted(name for name in names if name.startswith("publish"))
    if kind == "uwsgi":  # its master runs no exit handlers
        assert neighbour.stats("held").total == 1
    else:
        assert (tmp_path / "importer").read_text() == "unharmed"
        assert bodies(neighbour, "held") == []


@pytest.mark.parametrize(
    ("backend", "command", "workers"),
    [
        ("file", "uvicorn --fd {fd} --workers 4 broker:app", 4),
        ("file", f"{GUNICORN} --preload -k uvicorn.workers.UvicornWorker broker:app", 2),
        ("postgres", f"{GUNICORN} --preload -k uvicorn.workers.UvicornWorker broker:app", 2),
    ],
    ids=["uvicorn", "preload", "preload-postgres"],
)
def test_brokers_in_several_workers(backend, command, workers, database, tmp_path):
    """They start first, all at once, and an application joins them."""
    (tmp_path / "broker.py").write_text(BROKER)
    with Server(command, tmp_path, DATABASE=database) as server:
        server.workers(workers)
        with (
            mqlite.open(database) as mq,
            mqlite.connect(server.url) as client,
            ThreadPoolExecutor(8) as pool,
        ):
            client.create_queue("q")
            waiting = [pool.submit(client.receive, "q", wait=20) for _ in range(8)]
            mq.send_batch("q", [mqlite.message(str(n)) for n in range(8)])
            received = [message for each in waiting for message in each.result()]
            assert sorted(int(message.body) for message in received) == list(range(8))
            list(pool.map(lambda message: message.complete(), received))
            assert mq.peek("q") == []
            server.stop()


@pytest.mark.parametrize("first", ["application", "broker"])
@pytest.mark.parametrize("how", ["command", "method"])
def test_a_broker_next_to_an_application(how, first, path, other, tmp_path):
    application = other()
    if first == "application":
        application.open()
    address = f"127.0.0.1:{external.free_port()}"
    method = f"import mqlite; mqlite.open({str(path)!r}).serve({address!r}, tokens='off')"
    arguments = ["-m", "mqlite", "serve", "--addr", address] if how == "command" else ["-c", method]
    environment = os.environ | {"MQLITE_DB": str(path), "MQLITE_TOKENS": "off"}
    with subprocess.Popen([sys.executable, *arguments], env=environment) as broker:
        try:
            with mqlite.connect(f"http://{address}") as client:
                until(lambda: answers(client))
                if first == "broker":
                    application.open()
                application.run("mq.create_queue('q')")
                application.begin("result = mq.receive('q', wait=20)[0].body.decode()")
                client.send("q", "hello")
                assert application.result() == "hello"
        finally:
            broker.terminate()
    assert broker.returncode == 0
    application.run("mq.send('q', 'alone again')")


def answers(client):
    with suppress(mqlite.Unavailable):
        return client.status()


FORKING = """
from gevent import monkey; monkey.patch_all()
import os, sys, threading, time, mqlite

mq = mqlite.open(sys.argv[1])
mq.send("q", "the handler forks")
mq.send("q", "the program forks")
begun = threading.Event()

def fork():
    if (child := os.fork()) == 0:
        time.sleep(0.3)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0

def handle(message):
    if message.body == b"the handler forks":
        return fork()
    begun.set()
    time.sleep(0.1)
    print(os.getpid() == parent, flush=True)
    receiver.stop()

parent, receiver = os.getpid(), mq.receiver("q", concurrency=1)
running = threading.Thread(target=receiver.run, args=[handle])
running.start()
begun.wait()
fork()
running.join()
"""


def test_under_gevent_only_the_forking_thread_continues_in_a_child(mq, path):
    if find_spec("gevent") is None:
        external.missing("gevent", INSTALL)
    done = subprocess.run(
        [sys.executable, "-c", FORKING, path], capture_output=True, text=True, timeout=60
    )
    assert (done.stdout, done.stderr, done.returncode) == ("True\n", "", 0)
    assert mq.peek("q") == []
