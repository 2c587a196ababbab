"""Every file of examples/ does what it says."""

from __future__ import annotations

import io
import json
import os
import re
import runpy
import shutil
import signal
import socket
import subprocess
import sys
import threading
import urllib.error
import urllib.request
import urllib.response
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest

import mqlite
from docs import pages
from mqlite import testing
from support import external, patience, postgres
from support.examples import EXAMPLES, Start, fetched, processes_in, rows_of, until_said
from support.external import free_port
from support.patience import PATIENCE_S, eventually

OUTBOX = "refused: nobody orders nothing\nordered book\nordered pen\norders: 2\n"
TESTED = {
    "embedded.py": "welcome to ada@example.com\nfailed: 'nobody' is not an address\nfor later: 1\n",
    "topics.py": "review: order 1\n"
    + "".join(f"customs: attempt {number} failed\n" for number in (1, 2, 3))
    + "dead letter: the customs service is down\ncustoms: order 2\n",
    "outbox_sqlite3.py": OUTBOX,
    "outbox_sqlalchemy.py": OUTBOX,
    "outbox_django.py": OUTBOX,
}
ELSEWHERE = {
    "remote_consumer.py",
    "typed_worker.py",
    "five_tasks.py",
    "fastapi_jobs.py",
    "fastapi_mount.py",
    "curl.sh",
}


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with processes_in(tmp_path) as run:
        yield run


@pytest.fixture
def mq(tmp_path: Path) -> Iterator[mqlite.Embedded]:
    with mqlite.open(tmp_path / "mq.db") as mq:
        for queue in ("orders", "mails"):
            mq.create_queue(queue)
        yield mq


def test_every_example_is_run() -> None:
    found = {path.name for path in EXAMPLES.iterdir() if path.is_file()}
    assert found == TESTED.keys() | ELSEWHERE


@pytest.mark.parametrize("name", TESTED)
def test_example_programs_print_the_expected_output(name: str) -> None:
    command = [sys.executable, "-W", "error", str(EXAMPLES / name)]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
    assert (ran.returncode, ran.stderr) == (0, "")
    assert ran.stdout == TESTED[name]


@pytest.mark.parametrize("example", ["shop", "orders"])
def test_an_examples_own_tests(example, tmp_path) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", example]
    command += ["--basetemp", tmp_path]  # Otherwise it deletes the folders of earlier runs.
    ran = subprocess.run(command, cwd=EXAMPLES, capture_output=True, text=True, timeout=PATIENCE_S)
    assert ran.returncode == 0, ran.stdout


def test_the_tutorial_shows_its_example_as_it_is() -> None:
    code = "\n".join(file.read_text() for file in (EXAMPLES / "shop").glob("*.py"))
    shown = re.findall(r"^```python\n(.*?)^```$", pages.text("docs/tutorial.md"), re.M | re.S)
    assert len(shown) >= 5
    assert [part for part in shown if part not in code] == []


def test_the_shop_runs_with_two_web_processes_and_a_worker(start: Start) -> None:
    """As in the tutorial: two web processes and a worker."""
    python = partial(start, sys.executable, "-m", PYTHONPATH=str(EXAMPLES), PYTHONUNBUFFERED="1")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    assert python("shop.prepare").wait(PATIENCE_S) == 0
    python("uvicorn", "shop.web:api", "--workers", "2", "--port", port)
    jobs = python("mqlite", "worker", "shop.jobs:app")
    orders = f"http://127.0.0.1:{port}/orders"

    def order(article: str, cents: int) -> int | None:
        try:
            number: int = fetched(f"{orders}?article={article}&cents={cents}", b"")
        except urllib.error.URLError:
            return None
        return number

    eventually(lambda: order("pen", 0))
    number = order("book", 1999)
    until_said(jobs, f"order {number}: 1999 cents for a book")
    until_said(jobs, "nothing to pay")
    fetched(f"{orders}/1?cents=150", b"", method="PUT")
    assert (
        python(
            "mqlite", "bulk", "retry", "--state", "failed", "--restore", MQLITE_DB="shop.db"
        ).wait(PATIENCE_S)
        == 0
    )
    until_said(jobs, "order 1: 150 cents for a pen")
    jobs.send_signal(signal.SIGTERM)
    assert jobs.wait(PATIENCE_S) == 0


@pytest.mark.parametrize("through_broker", [False, True])
def test_the_order_system_with_real_workers(start, tmp_path, through_broker):
    """On the shop's file, and with a relay, a broker and a key for each service."""
    python = partial(start, sys.executable, "-m", PYTHONPATH=str(EXAMPLES), PYTHONUNBUFFERED="1")

    def run(*command, **environment):
        process = python(*command, **environment)
        output = process.communicate(timeout=PATIENCE_S)[0]
        assert process.returncode == 0, output
        return output

    def invoices():
        return dict(rows_of(tmp_path / "billing.db", "SELECT order_id, state FROM invoices"))

    def worker(name, **environment):
        if not through_broker:
            return python("mqlite", "worker", f"orders.{name}", **admin, **environment)
        token = mq.create_key(
            mqlite.generate_key_id(), name=name, permissions=["listen"], queues=[name]
        ).token
        access = admin | {"MQLITE_TOKEN": token}
        return python("mqlite", "worker", f"orders.{name}", **access, **environment)

    with ExitStack() as stack:
        mq = stack.enter_context(
            mqlite.open(tmp_path / ("broker.db" if through_broker else "shop.db"))
        )
        admin, others = {"MQLITE_DB": "shop.db"}, []
        if through_broker:
            url = stack.enter_context(mq.serving(tokens=["mqk_admin"]))
            admin = {"MQLITE_ENDPOINT": url, "MQLITE_TOKEN": "mqk_admin"}
            run("orders.prepare", url, **admin)
            token = mq.create_key(
                mqlite.generate_key_id(), name="shop", permissions=["send"], queues=["orders"]
            ).token
            relay = ("mqlite", "worker", "orders.relay", "--db", "shop.db")
            with mqlite.open(tmp_path / "shop.db") as own:
                others.append(python(*relay, BROKER_URL=url, SHOP_TOKEN=token))
                eventually(own.list_subscriptions)
        else:
            run("orders.prepare", "shop.db")
        billing, mail, analytics = map(worker, ("billing", "mail", "analytics"))
        for action in (
            "place ada 1999 EUR",
            "place ada 500 CHF",
            "cancel 2",
            "place bob 7 EUR",
            "ship 3",
        ):
            run("orders.shop", *action.split())
        until_said(mail, "to bob: thank you for order 3")
        eventually(lambda: len(rows_of(tmp_path / "analytics.db", "SELECT * FROM events")) == 5)
        eventually(lambda: invoices() == {1: "open", 3: "open"} and mq.stats("billing").total == 2)
        eventually(lambda: mq.stats("billing").dead_lettered == 1)
        assert "ada" in run("mqlite", "status", **admin)
        assert "UnknownCurrency" in run("mqlite", "peek", "billing", **admin)

        billing.send_signal(signal.SIGTERM)
        assert billing.wait(PATIENCE_S) == 0
        billing = worker("billing", CURRENCIES="EUR,CHF")
        run("mqlite", "redrive", "billing", **admin)
        eventually(lambda: invoices() == {1: "open", 2: "void", 3: "open"})
        for process in (billing, mail, analytics, *others):
            process.send_signal(signal.SIGTERM)
            output = process.communicate(timeout=PATIENCE_S)[0]
            assert (process.returncode, "WARNING" in output) == (0, False), output


def test_the_order_system_on_postgresql(start, tmp_path):
    """The orders and the queue share a database, in different schemas."""
    psycopg = pytest.importorskip("psycopg")
    python = partial(start, sys.executable, "-m", PYTHONPATH=str(EXAMPLES), PYTHONUNBUFFERED="1")
    name = f"shop_{uuid4().hex}"
    with psycopg.connect(postgres.server(), autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}")
    url = postgres.server().replace("/postgres?", f"/{name}?")
    assert python("orders.prepare", f"{url}&schema=mqlite").wait(PATIENCE_S) == 0
    assert python("orders.postgres_shop", url, "ada", "1999", "EUR").wait(PATIENCE_S) == 0
    billing = python("mqlite", "worker", "orders.billing", MQLITE_DB=f"{url}&schema=mqlite")
    eventually(lambda: rows_of(tmp_path / "billing.db", "SELECT * FROM invoices"))
    billing.send_signal(signal.SIGTERM)
    assert billing.wait(PATIENCE_S) == 0
    assert rows_of(tmp_path / "billing.db", "SELECT * FROM invoices") == [(1, 1999, "open")]
    with psycopg.connect(url) as shop:
        assert shop.execute("SELECT customer FROM public.orders").fetchall() == [("ada",)]
        assert shop.execute("SELECT to_regclass('public.mqlite_messages')").fetchone() == (None,)


def test_the_fastapi_guide_runs_tasks_in_the_web_process(start, tmp_path):
    _, lifespan, *service = re.findall(
        r"^```python\n(.*?)^```$", pages.text("docs/fastapi.md"), re.M | re.S
    )
    assert [
        part for part in service if part not in (EXAMPLES / "orders/tracking.py").read_text()
    ] == []
    source = (EXAMPLES / "fastapi_jobs.py").read_text()
    imports = "import asyncio\nfrom contextlib import asynccontextmanager\n"
    (tmp_path / "small.py").write_text(source.replace("api = FastAPI()\n", imports + lifespan))
    port = str(free_port())
    server = start(sys.executable, "-m", "uvicorn", "small:api", "--port", port)
    until_said(server, "running on")
    job = fetched(f"http://127.0.0.1:{port}/jobs?text=a+b", b"")
    assert fetched(f"http://127.0.0.1:{port}/jobs/{job['id']}?wait=20")["result"] == 2
    server.terminate()
    until_said(server, "shutdown complete")


@pytest.mark.slow
def test_a_web_service_through_an_outage_and_a_rolling_deploy(start, tmp_path):
    new_source = (EXAMPLES / "orders/tracking.py").read_text()
    (tmp_path / "old.py").write_text(
        new_source.replace(', "order.shipped"', "").replace(" | OrderShipped", "")
    )
    address = f"127.0.0.1:{free_port()}"
    url, token = f"http://{address}", "mqk_admin"
    python = partial(
        start,
        sys.executable,
        "-m",
        PYTHONPATH=str(EXAMPLES),
        MQLITE_ENDPOINT=url,
        BROKER_URL=url,
        MQLITE_TOKEN=token,
        SHOP_TOKEN=token,
    )
    published, states, done = [], ["placed"], threading.Event()

    def serve(module, *options):
        port = str(free_port())
        server = python("uvicorn", f"{module}:api", "--port", port, *options)
        until_said(server, "startup complete")
        return server, f"http://127.0.0.1:{port}/health"

    def stop(server):
        server.terminate()
        until_said(server, "shutdown complete")

    def publish():
        while not done.wait(0.1):
            order = len(published)
            for state in [*states]:
                event = {
                    "type": f"order.{state}",
                    "order": order,
                    "customer": "",
                    "cents": 1,
                    "currency": "EUR",
                }
                shop.publish("orders", json=event, subject=event["type"], group_id=str(order % 5))
                published.append((order, state))

    def handled():
        return rows_of(tmp_path / "tracking.db", "SELECT * FROM steps ORDER BY rowid")

    def catch_up():
        expected = {*published}
        eventually(lambda: expected <= {*handled()})

    with mqlite.open(tmp_path / "broker.db") as mq, mqlite.open(tmp_path / "shop.db") as shop:
        # On a busy machine, the relay logs more than fits into a pipe that the test does not read.
        with (tmp_path / "relay.log").open("w") as log:
            python("mqlite", "worker", "orders.relay", "--db", "shop.db", log=log)
        eventually(shop.list_subscriptions)
        with mq.serving(address, tokens=[token]):
            old, _ = serve("old")
            publisher = patience.start(publish)
            eventually(handled)
            stop(old)
        old, health = serve("old")
        with mq.serving(address, tokens=[token]):
            catch_up()
            assert fetched(health) == "ok"
            until_said(python("orders.tracking"), "give each a subscription of its own")
            states.append("shipped")
            until_said(old, "cannot handle")
            new, _ = serve("orders.tracking", "--workers", "2")
            stop(old)
            old, _ = serve("old", "--reload")
            eventually(lambda: any("finish the deploy" in each for each in mq.status().warnings))
            stop(old)
            done.set()
            publisher.result(PATIENCE_S)
            catch_up()
            stop(new)
        assert mq.stats("tracking").total == 0
    by_customer = partial(sorted, key=lambda step: step[0] % 5)
    assert by_customer(handled()) == by_customer(published)


def test_five_tasks_take_21_lines(start: Start, tmp_path: Path) -> None:
    source = (EXAMPLES / "five_tasks.py").read_text()
    assert len([line for line in source.splitlines() if line]) <= 21
    python = partial(start, sys.executable, "-m", PYTHONPATH=str(EXAMPLES.parent))
    python("mqlite", "worker", "examples.five_tasks:app")
    with mqlite.open(tmp_path / "jobs.db") as mq:
        eventually(mq.list_workers)  # The program would warn of a worker that is slow to start.
    assert python("examples.five_tasks").communicate(timeout=PATIENCE_S)[0] == "5\n"


def test_the_generated_typescript_client(start: Start, tmp_path: Path) -> None:
    npm, packages = external.program("npm"), external.CACHE / "typescript/node_modules"
    if not packages.exists():
        external.missing("openapi-typescript")
    for name in ("client.ts", "package.json"):
        shutil.copy(EXAMPLES / "typescript" / name, tmp_path)
    (tmp_path / "node_modules").symlink_to(packages)
    with mqlite.open(tmp_path / "jobs.db") as mq, mq.serving(tokens=["mqk_x"]) as url:
        python = partial(start, sys.executable, "-m", PYTHONPATH=str(EXAMPLES.parent))
        python("mqlite", "worker", "examples.five_tasks:app")
        eventually(mq.list_workers)
        for script in ("generate", "start"):
            command = (npm, "run", "--silent", "--no-update-notifier", script)
            process = start(*command, MQLITE_ENDPOINT=url, MQLITE_TOKEN="mqk_x")
            output, _ = process.communicate(timeout=PATIENCE_S)
            assert process.returncode == 0, output
        assert output.endswith("received 00fffe80\n2 + 3 = 5, under the limit customer-7\n")
        assert mq.stats("scans").total == 0


def test_the_remote_consumer(mq: mqlite.Embedded, start: Start) -> None:
    orders = [{"id": 1, "cents": 500}, {"id": 2, "cents": 0}, {"id": 3, "cents": 7, "wait": True}]
    mq.send_batch("orders", [json.dumps(order) for order in orders])
    with mq.serving(tokens=["mqk_x"]) as url:
        script = str(EXAMPLES / "remote_consumer.py")
        process = start(sys.executable, script, MQLITE_ENDPOINT=url, MQLITE_TOKEN="mqk_x")
        until_said(process, "order 1: 500 cents")
        until_said(process, "order 3: 7 cents")
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE_S) == 0
        [letter] = mq.peek("orders")
        assert letter.dead_letter_description == "0 cents"


@pytest.mark.parametrize(
    ("token", "said"),
    [("mqk_x", "queue 'orders' does not exist"), ("mqk_y", "the bearer token is not valid")],
)
def test_the_remote_consumer_fails_with_a_one_line_error(
    token: str, said: str, start: Start
) -> None:
    with mqlite.open(":memory:") as mq, mq.serving(tokens=["mqk_x"]) as url:
        script = str(EXAMPLES / "remote_consumer.py")
        process = start(sys.executable, script, MQLITE_ENDPOINT=url, MQLITE_TOKEN=token)
        output, _ = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 1
    assert output.splitlines()[-1] == f"error: {said}"
    assert "Traceback" not in output


def test_the_typed_worker(mq: mqlite.Embedded, start: Start, tmp_path: Path) -> None:
    mq.update_queue("orders", lock_duration="9m")
    mq.send("orders", json={"id": 2})
    mq.close()
    where = {"MQLITE_DB": str(tmp_path / "mq.db"), "PYTHONPATH": str(EXAMPLES.parent)}
    assert start(sys.executable, "-m", "examples.typed_worker", **where).wait(PATIENCE_S) == 0
    command = [sys.executable, "-m", "mqlite", "worker", "examples.typed_worker:workers"]
    process = start(*command, **where)
    assert process.stdout is not None
    said = ""  # by several threads, so that a line may hold what two of them say
    while not ("order 1: book, pen" in said and "mail 3 to ada" in said):
        line = process.stdout.readline()
        assert line, said
        said += line
    process.send_signal(signal.SIGTERM)
    assert process.wait(PATIENCE_S) == 0
    with mqlite.open(tmp_path / "mq.db") as again:
        [letter] = again.peek("orders")
    assert letter.dead_letter_reason == "InvalidPayload"
    assert "`articles`" in letter.dead_letter_description
    assert lease_of_orders(tmp_path / "mq.db") == 540_000


def test_the_fastapi_mount_has_no_default_token(start: Start) -> None:
    command = "-m", "uvicorn", "--app-dir", str(EXAMPLES), "--port=0", "fastapi_mount:app"
    process = start(sys.executable, *command)
    until_said(process, "KeyError: 'QUEUE_TOKENS'")
    assert process.wait(PATIENCE_S) != 0


def lease_of_orders(path: Path) -> int:
    with mqlite.open(path) as mq:
        return next(
            each for each in mq.list_queues() if each.name == "orders"
        ).config.lock_duration_ms


def test_the_fastapi_mount(start: Start, tmp_path: Path) -> None:
    with mqlite.open(tmp_path / "shop.db") as mq:
        mq.create_queue("orders", lock_duration="9m")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    process = start(
        *(sys.executable, "-m", "uvicorn", "--app-dir", str(EXAMPLES), "--port", str(port)),
        "fastapi_mount:app",
        MQLITE_DB=str(tmp_path / "shop.db"),
        QUEUE_TOKENS="mqk_shop",
    )
    url = f"http://127.0.0.1:{port}"

    def orders() -> list[str] | None:
        try:
            got: list[str] = fetched(f"{url}/orders")
        except urllib.error.URLError:
            return None
        return got

    eventually(lambda: orders() == [])
    assert fetched(f"{url}/orders?article=book", b"") == {"seq_number": 1}
    eventually(lambda: orders() == ["book"])
    stats = fetched(f"{url}/queue/mqlite.v1.QueueService/Stats", b'{"queue":"orders"}', "mqk_shop")
    assert stats["queue"] == "orders"
    process.send_signal(signal.SIGTERM)
    assert process.wait(PATIENCE_S) in (0, -signal.SIGTERM)
    assert lease_of_orders(tmp_path / "shop.db") == 540_000


@pytest.mark.skipif(
    shutil.which("curl") is None, reason="curl is not here; get it with: apt-get install curl"
)
def test_the_curl_example_runs(mq: mqlite.Embedded) -> None:
    with mq.serving(tokens=["mqk_x"]) as url:
        environment = os.environ | {"MQLITE_ENDPOINT": url, "MQLITE_TOKEN": "mqk_x"}
        command = ["sh", str(EXAMPLES / "curl.sh")]
        ran = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S
        )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "\nhello from curl\n" in ran.stdout
    assert mq.stats("curl").total == 0


def test_the_fastapi_routes(monkeypatch: pytest.MonkeyPatch) -> None:
    from fastapi.testclient import TestClient

    file = EXAMPLES / "fastapi_jobs.py"
    example = runpy.run_path(str(file))
    with TestClient(example["api"]) as client, testing.open_app(example["app"]) as mq:
        job = f"/jobs/{client.post('/jobs?text=to+be').json()['id']}"
        mq.pause_queue("default")
        assert client.get(job).json() == {"state": "queued", "result": None}
        mq.resume_queue("default")
        assert client.get(f"{job}?wait=20").json() == {"state": "completed", "result": 2}
        assert client.get(f"/jobs/{uuid4()}").status_code == 404

        async def complete_just_too_late(*_, **__):
            await testing.work_async(example["app"])
            raise TimeoutError

        monkeypatch.setattr(mqlite.TaskJob, "aresult", complete_just_too_late)
        job = f"/jobs/{client.post('/jobs?text=a+b+c').json()['id']}"
        assert client.get(job).json() == {"state": "completed", "result": 3}
    shown, *_ = re.findall(r"^```python\n(.*?)^```$", pages.text("docs/fastapi.md"), re.M | re.S)
    assert shown in file.read_text()


@pytest.mark.parametrize("flags", ["--queue default --concurrency 2", "--processes 1"])
def test_the_django_site(start: Start, flags: str) -> None:
    manage = partial(start, sys.executable, str(EXAMPLES / "django_site" / "manage.py"))
    assert manage("migrate", "--run-syncdb").wait(PATIENCE_S) == 0
    order = partial(manage, "shell", "-c")
    assert order("from shop.tasks import order; order('book')").wait(PATIENCE_S) == 0
    worker = manage("mqlite_worker", *flags.split())
    until_said(worker, "confirmed: book")
    order("from shop.tasks import order; order('pen')")
    until_said(worker, "confirmed: pen")
    worker.send_signal(signal.SIGTERM)
    until_said(worker, "default: completed=2")
    assert worker.wait(PATIENCE_S) == 0


def test_the_django_worker_names_the_backends(start: Start) -> None:
    manage = str(EXAMPLES / "django_site" / "manage.py")
    worker = start(sys.executable, manage, "mqlite_worker", "--backend", "other")
    until_said(worker, "error: TASKS has no mqlite backend named 'other'; it has: default")
    assert worker.wait(PATIENCE_S) == 1


def test_the_translator_gives_up_only_on_pages_that_can_never_pass(tmp_path, monkeypatch) -> None:
    def urlopen(url, data, timeout):
        if is_down or data == b"refused":
            raise urllib.error.HTTPError(url, 429, "", {"Retry-After": "20"}, None)
        return urllib.response.addinfourl(io.BytesIO(data.upper()), {"Used-Tokens": "2"}, url)

    def upload(tenant, *texts):
        (tmp_path / "uploads" / tenant).write_text(json.dumps(texts))
        example["start"](tenant, tenant)
        testing.work(app)
        return app.get_job(tenant)

    def work_for(minutes):
        for _ in range(minutes // 2):
            testing.later(app, "2m")
            testing.work(app)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(urllib.request, "urlopen", urlopen)
    (tmp_path / "uploads").mkdir()
    example = runpy.run_path(str(EXAMPLES / "translator/jobs.py"), run_name="translator")
    app, is_down = example["app"], True
    with testing.open_app(app):
        innocent = upload("innocent", "a", "b")
        work_for(60)
        is_down = False
        innocent.result()
        assert [page.result for page in app.mq.list_children(innocent, "pages")] == ["A", "B"]

        testing.later(app, "1m")
        upload("reporting", "one two three")
        assert app.mq.list_limits()[0].quota_used == 2

        refused = upload("refused", "refused")
        work_for(4)
        assert upload("other", "c").status().state == "completed"
        with pytest.raises(mqlite.JobFailed, match="keeps refusing a page"):
            refused.result()
        huge = upload("huge", "word " * 10_000).status()
        assert (huge.state, "above the quota" in huge.error) == ("failed", True)


def test_the_translator_serves_tenants_with_real_workers(start: Start, tmp_path: Path) -> None:
    python = partial(start, sys.executable, "-m", PYTHONPATH=str(EXAMPLES))
    mock = python("translator.mock_api", "0")
    api_url = mock.stdout.readline().strip()
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    until_said(
        python("uvicorn", "translator.web:api", "--port", port, "--no-access-log"), "running on"
    )
    worker = ("worker", "translator.jobs:app", "--processes=2", "--log-level=error")
    python("mqlite", *worker, TRANSLATOR_API=api_url)

    def upload(tenant, texts):
        url = f"http://127.0.0.1:{port}/{tenant}/documents"
        request = urllib.request.Request(
            url, json.dumps(texts).encode(), {"Content-Type": "application/json"}
        )
        with urllib.request.urlopen(request, timeout=PATIENCE_S) as response:
            return f"{url}/{json.load(response)['id']}"

    def ended(url):
        eventually(lambda: fetched(url)["state"] != "translating")
        return fetched(url)

    large = upload("large", ["page"] * 600)
    eventually(lambda: fetched(large)["done"])
    assert ended(upload("small", [*"abcdef"]))["result"] == [*"ABCDEF"]
    rejected = ended(upload("small", ["", *["page"] * 300]))
    assert (rejected["state"], "rejected a page" in rejected["error"]) == ("failed", True)
    assert rejected["done"] < 150
    assert fetched(f"{large}/cancel", b"") == {"state": "canceled"}
    assert fetched(large)["done"] < 300
    eventually(lambda: not (tmp_path / "uploads" / large.rpartition("/")[2]).exists())
    assert len([*(tmp_path / "uploads").iterdir()]) == 2
