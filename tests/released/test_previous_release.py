"""Real earlier releases: what they leave continues, and they can damage no upgraded database."""

import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

import mqlite
from client.test_reasons import CLIENT
from mqlite.cli import main
from released import recordings
from released.history import PREVIOUS, PREVIOUS_FORMAT, ROOT, source_of
from released.test_migration import contents
from support import databases, patience
from support.external import free_port, is_listening
from support.patience import PATIENCE_S, eventually, lines
from tasks.test_library_errors import SERVICE

pytestmark = pytest.mark.slow
url = databases.url
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
recent_releases = pytest.mark.parametrize("release", sorted({PREVIOUS_FORMAT, PREVIOUS}))

STILL_RUNNING = """
import os, sqlite3, sys, mqlite
url = sys.argv[1]
mq = mqlite.open(url)
mq.create_queue("q", lock_duration="1h")
mq.subscribe("news", "audit")
limit = mqlite.limit("k", quota=100, cost=1, per="1m")
for number in range(12):  # This fills the caches, and prepares the statements.
    mq.enqueue("q", id=str(number), limit=limit if number % 2 else None)
    mq.send("q", "x", group_id=str(number))
leased = mq.receive("q", max_messages=12)
token = mq.create_key("a" * 32, name="limited", permissions=["send"], queues=["audit"]).token

if url.startswith("postgresql"):
    import psycopg
    server, _, schema = url.rpartition("&schema=")
    connection = psycopg.connect(server)
    box = mqlite.outbox(connection, schema=schema)
elif not url.startswith("http"):
    connection = sqlite3.connect(url)
    connection.execute("BEGIN")
    box = mqlite.outbox(connection)
if has_outbox := not url.startswith("http"):
    box.send("q"), box.enqueue("q"), box.enqueue("q")
    connection.commit()

def in_transaction(call):
    with connection:
        if isinstance(connection, sqlite3.Connection):
            connection.execute("BEGIN")
        call()

def in_own_transaction():
    with mq.transaction() as transaction:
        transaction.send("q")

def use_key():
    with mq.serving(tokens=["x" * 32]) as address:
        mqlite.connect(address, token=token, retries=0).send("audit")

calls = {"open": lambda: mqlite.open(url)}
print("ready", flush=True)
if input() == "close":
    mq.close()
    print("closed", flush=True)
    input()
else:
    calls |= {
        "send": lambda: mq.send("q"),
        "batch": lambda: mq.send_batch("q", ["a", "b"]),
        "publish": lambda: mq.publish("news", "x"),
        "enqueue": lambda: mq.enqueue("q"),
        "limited": lambda: mq.enqueue("q", limit=limit),
        "receive": lambda: mq.receive("q"),
        "receive and delete": lambda: mq.receive("q", mode="receive_and_delete"),
        "complete a job": leased[0].complete,
        "complete": leased[1].complete,
        "complete a limited job": leased[2].complete,
        "abandon": leased[3].abandon,
        "reject": leased[4].reject,
        "cancel": lambda: mq.cancel_job("11"),
        "purge": lambda: mq.delete_matching(queue="q"),
        "create": lambda: mq.create_queue("new"),
        "delete": lambda: mq.delete_queue("audit"),
        "key": lambda: mq.create_key("b" * 32, name="new", permissions=["send"], queues=["q"]),
        "schedule": lambda: mq.create_schedule("new", queue="q", cron="@daily"),
        "transaction": in_own_transaction,
        "use a key": use_key,
    }
if has_outbox:
    calls |= {
        "kept outbox: send": lambda: in_transaction(lambda: box.send("q")),
        "kept outbox: enqueue": lambda: in_transaction(lambda: box.enqueue("q")),
        "kept outbox: limited": lambda: in_transaction(lambda: box.enqueue("q", limit=limit)),
        "new outbox": lambda: in_transaction(
            lambda: mqlite.outbox(connection, **({"schema": schema} if "schema=" in url else {})).send("q")),
    }
for name, call in calls.items():
    try:
        call()
        print(name, "has succeeded")
    except (mqlite.MqliteError, sqlite3.Error):
        pass
print("tried", len(calls), flush=True)
os._exit(0)
"""
JOBS_OF_0_3 = """
import sys, mqlite
with mqlite.open(sys.argv[1], clock=mqlite.ManualClock()) as mq:
    mq.create_queue("q", lock_duration="1h")
    acme = {"tenant": "acme"}
    for name in "completed", "failed", "running", "queued":
        mq.enqueue("q", "x" * 5000 * (name == "queued"), id=name, properties=acme)
    mq.enqueue_batch([mqlite.job("q", id="canceled", after=["failed"], properties=acme)])
    mq.enqueue("q", id="scheduled", properties=acme, delay=1)
    completed, failed, running = mq.receive("q", max_messages=3)
    completed.complete(), failed.reject()
    mq.create_queue("other")
    for start in range(0, 1200, 100):
        mq.enqueue_batch([mqlite.job("other", properties={"n": str(start + n)}) for n in range(100)])
    mq.enqueue("other", id="plain")
"""
FAMILY = """
import sys, mqlite
from mqlite import testing
app, acme = mqlite.App(), {"tenant": "acme"}
child = app.task(name="child", queue="q")(lambda: None)
gather = lambda: mqlite.current_task().gather("all", [child.using(id="child").job()])
with mqlite.open(sys.argv[1], clock=mqlite.ManualClock()) as mq:
    mq.create_queue("q"), mq.pause_queue("q")
    parent = app.task(name="parent")(gather)
    with testing.open_app(app, mq):
        parent.using(id="parent", properties=acme).enqueue()
        testing.work(app)
    mq.enqueue("q", id="shown", properties=acme)
    mq.enqueue("q", id="hidden", properties=acme, keep_arguments=False)
"""


@pytest.fixture
def start(tmp_path):
    """Starts Python with a release, or with this version for None."""

    def start(release, *arguments, variables=(), **streams):
        paths = [source_of(release) if release else ROOT / "src", ROOT / "tests"]
        environment = os.environ | dict(variables) | {"MQLITE_TOKENS": "off"}
        environment["PYTHONPATH"] = os.pathsep.join(map(str, paths))
        command = [sys.executable, *map(str, arguments)]
        process = subprocess.Popen(command, cwd=tmp_path, env=environment, **streams)
        stack.callback(stack.enter_context(process).kill)
        return process

    shutil.copy(Path(__file__).with_name("service.py"), tmp_path)
    with ExitStack() as stack:
        yield start


def output_of(process):
    printed, _ = process.communicate(timeout=2 * PATIENCE_S)
    assert process.returncode == 0
    return printed


def serve(start, release, database):
    port = free_port()
    arguments = ("-m", "mqlite", "serve", "--addr", f"127.0.0.1:{port}")
    start(release, *arguments, variables={"MQLITE_DB": database})
    eventually(lambda: is_listening(port))
    return f"http://127.0.0.1:{port}"


def start_worker(start, release, **variables):
    return start(release, "-m", "mqlite", "worker", "service:app", variables=variables)


def place_orders(start, release, **variables):
    web = start(release, "service.py", variables=variables, **PIPES)
    return [web.stdout.readline().strip() for _ in range(3)] + output_of(web).split()


def finish_orders(mq, orders, folder):
    for order in orders:
        mq.signal_job(f"approval-{order}", "approved", order)
        assert mq.get_job(f"ship-{order}", wait=PATIENCE_S).result == [order]
        assert mq.get_job(f"approval-{order}", wait=PATIENCE_S).result == [[2, 4], order]
        assert mq.get_job(f"later-{order}").state == "scheduled"
    events = ("enter", "leave", "ship", "charge")
    expected = {f"{event} {order}": 1 for event in events for order in orders}
    assert Counter(lines(folder / "journal")) == expected


def test_a_process_of_0_11_that_still_runs_fails_and_changes_nothing(url, start, capsys):
    old = start("0.11.0", "-c", STILL_RUNNING, url, **PIPES)
    assert old.stdout.readline() == "ready\n"
    if is_file := "://" not in url:
        assert main(["migrate", "--db", url]) == 1
        assert "stop all of that version's processes" in capsys.readouterr().err
        print("close", file=old.stdin, flush=True)
        assert old.stdout.readline() == "closed\n"
    recordings.migrate(url)
    before = contents(url)
    print("continue", file=old.stdin, flush=True)
    tried = 5 if is_file else 21 if url.startswith("http") else 25
    assert output_of(old) == f"tried {tried}\n"
    assert contents(url) == before


def test_a_process_of_0_12_that_still_runs_damages_nothing(url, start):
    """After migration 39, each of that process's calls fails or is still right."""
    old = start("0.12.0", "-c", STILL_RUNNING, url, **PIPES)
    assert old.stdout.readline() == "ready\n"
    if "://" not in url:
        assert main(["migrate", "--db", url]) == 1
        print("close", file=old.stdin, flush=True)
        assert old.stdout.readline() == "closed\n"
    recordings.migrate(url)
    with mqlite.open(url, clock=(clock := mqlite.ManualClock(time.time_ns() // 10**6))) as mq:
        mq.subscribe("news", "tail", lifetime="1h")
        subscriptions = mq.list_subscriptions()
        print("continue", file=old.stdin, flush=True)
        succeeded = {line.removesuffix(" has succeeded") for line in output_of(old).splitlines()}
        assert succeeded.isdisjoint({"open", "new outbox"})
        assert mq.examine() == []
        assert mq.list_subscriptions() == subscriptions
        assert mq.stats("tail").total == ("publish" in succeeded)
        clock.advance(2 * 3_600_000)  # That process's last lease began after this clock's start.
        mq.maintain()
        assert [each.name for each in mq.list_subscriptions()] == ["audit"]
        left = mq.stats("q").total - mq.stats("q").dead_lettered
        assert mq.stats("q").dead_lettered == ("reject" in succeeded and "purge" not in succeeded)
        while received := mq.receive("q", max_messages=100):
            left -= sum(each.ok for each in mq.complete_batch("q", received))
        assert (left, mq.examine()) == (0, [])


def test_a_service_continues_after_stop_migrate_and_start(url, start, tmp_path, capsys):
    variables = {"MQLITE_DB": url, "SERVICE_DATABASE": url}
    output_of(start(PREVIOUS_FORMAT, "-m", "mqlite", "migrate", variables=variables))
    worker = start_worker(start, PREVIOUS_FORMAT, **variables)
    orders = place_orders(start, PREVIOUS_FORMAT, **variables)
    eventually(lambda: f"charge {orders[0]}" in lines(tmp_path / "journal"))
    eventually(lambda: databases.rows(url, "SELECT 1 FROM mqlite_workers"))
    assert main(["migrate", "--db", url]) == 1
    assert "older version" in capsys.readouterr().err
    worker.terminate()
    assert worker.wait(PATIENCE_S) == 0
    orders += place_orders(start, PREVIOUS_FORMAT, **variables)

    recordings.migrate(url)
    start_worker(start, None, **variables)
    with mqlite.open(url) as mq:
        finish_orders(mq, orders, tmp_path)
        assert mq.examine() == []


@recent_releases
def test_its_service_works_through_this_broker(release, start, tmp_path):
    address = serve(start, None, str(tmp_path / "mq.db"))
    variables = {"MQLITE_ENDPOINT": address, "SERVICE_DATABASE": address}
    start_worker(start, release, **variables)
    orders = place_orders(start, release, **variables)
    with mqlite.connect(address) as mq:
        finish_orders(mq, orders, tmp_path)
        eventually(lambda: [each.version for each in mq.list_workers()] == [release])


@recent_releases
def test_its_client_understands_this_brokers_errors_and_responses(release, start, tmp_path):
    controls = """
mq.pause_property("tenant", "acme")
mq.set_limit("k", quota=10, per="1m")
assert (len(mq.list_paused_properties()), len(mq.list_limits())) == (1, 1)
"""
    address = serve(start, None, str(tmp_path / "mq.db"))
    output_of(start(release, "-c", CLIENT + controls, address))


@recent_releases
def test_the_errors_that_its_steps_have_stored_are_raised_again(release, start):
    first, second = (
        output_of(start(each, "-c", SERVICE, "jobs.db", **PIPES)) for each in (release, None)
    )
    assert first.startswith("blocked httpx")
    assert second == "completed\n"


@pytest.mark.parametrize("later_release", ["0.3.0", "0.11.0"])
def test_the_jobs_of_0_3_are_found_by_their_properties(url, start, later_release):
    def find(**properties):
        found = mq.find_jobs(properties=properties)
        return {job.id: job.properties for job in found.jobs}, found.warning

    output_of(start("0.3.0", "-c", JOBS_OF_0_3, url))
    output_of(start(later_release, "-m", "mqlite", "migrate", variables={"MQLITE_DB": url}))
    recordings.migrate(url)
    with mqlite.open(url, clock=(clock := mqlite.ManualClock())) as mq:
        found, warning = find(tenant="acme")
        names = ("failed", "running", "queued", "canceled", "scheduled")
        assert found == {name: {"tenant": "acme"} for name in names}
        assert "their properties were not kept" in warning  # Version 0.3 has completed one job.
        assert [len(find(n=str(number))[0]) for number in (0, 499, 500, 1199)] == [1] * 4

        mq.pause_property("tenant", "acme")
        mq.retry_job("failed")
        clock.advance(1000)
        mq.maintain()
        assert mq.receive("q") == []
        mq.resume_property("tenant", "acme")
        for _ in range(5):
            for message in mq.receive("q"):
                message.complete()
        mq.delete_matching(job="completed")
        assert find(tenant="acme") == (found, "")
        assert mq.examine() == []


def test_children_and_redriven_jobs_of_0_3_are_found_by_their_properties(url, start):
    output_of(start("0.11.0", "-c", FAMILY, url))
    for statement in (
        # Version 0.3 wrote no rows, and passed no properties on to a child.
        "DELETE FROM mqlite_job_properties WHERE job_id IN ('parent', 'child')",
        "UPDATE mqlite_jobs SET call_id = abs(call_id) WHERE job_id IN ('parent', 'child')",
        "UPDATE mqlite_messages SET properties = '' WHERE job_id = 'child'",
        # It left a later version's rows behind when it gave a job a new number.
        "UPDATE mqlite_job_properties SET seq = seq + 1000",
    ):
        databases.rows(url, f"{statement} RETURNING seq")
    recordings.migrate(url)
    with mqlite.open(url) as mq:
        mq.cancel_matching(state="queued")
        page = mq.find_jobs(properties=(acme := {"tenant": "acme"}))
        shown = {"parent": acme, "child": {}, "shown": acme, "hidden": {}}
        assert ({job.id: job.properties for job in page.jobs}, page.warning) == (shown, "")
        assert not mq.erase(properties=acme).left
    assert databases.rows(url, "SELECT * FROM mqlite_job_properties") == []


def test_an_earlier_client_lists_a_worker_whose_subscriber_has_a_failure_handler(tmp_path):
    token = "token-of-an-earlier-client"
    program = (
        "import sys, mqlite; print(len(mqlite.connect(sys.argv[1], token=input()).list_workers()))"
    )
    with mqlite.open(tmp_path / "mq.db") as mq, mq.serving(tokens=[token]) as address:
        app = mqlite.App(mq)
        alert = app.task(lambda job: None, name="alert")
        app.subscriber("orders", "billing", on_failure=alert)(lambda message: None)
        running = patience.start(app.run, handle_signals=False)
        try:
            eventually(mq.list_workers)
            environment = os.environ | {"PYTHONPATH": str(source_of("0.13.0"))}
            command = [sys.executable, "-c", program, address]
            assert (
                subprocess.check_output(command, env=environment, input=token, text=True) == "1\n"
            )
        finally:
            app.stop()
            running.result(PATIENCE_S)
