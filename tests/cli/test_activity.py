"""Commands on failures, tasks and workers, and `mqlite console`."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import mqlite
from broker.support import Api
from cli.conftest import Run
from mqlite import AttemptReport
from mqlite.cli.output import ProgressLine
from mqlite.engine.jobs import job_arguments, job_search
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import WorkerReport
from support import libsql


@pytest.fixture
def failed(mq: mqlite.Embedded) -> mqlite.Job:
    mq.create_queue("q", max_delivery_count=1)
    jobs = [mq.enqueue("q", subject=task) for task in "aab"]
    report = AttemptReport(worker="w", ran_ms=1500, error_type="E", traceback="one\n\x1b[2Jtwo")
    for message in mq.receive("q", max_messages=3):
        message.abandon(error=f"E: of {message.subject}", attempt=report)
    return jobs[0]


def test_tracebacks_are_printed_as_harmless_text(ok, failed: mqlite.Job):
    for command in (("attempts", failed.id), ("attempts", "q", "1"), ("failures", "q", "1")):
        _, first, second = ok(*command).splitlines()
        assert (first, "\x1b" in second, second.endswith("two")) == ("    one", False, True)
    line = ok("attempts", failed.id).splitlines()[0]
    assert line.startswith("attempt 1 of 1 failed worker=w ")
    assert " ran=1.5s " in line


def test_a_retry_takes_the_period_of_the_failures(ok, cli: Run, failed):
    retry = "bulk", "retry", "--dry-run", "--since", "2001-01-01T00:00:00Z"
    assert ok(*retry).endswith(" would_retry=3\n")
    assert ok(*retry, "--until", "2001-01-02T00:00:00Z").endswith(" would_retry=0\n")
    for empty in "--since=", "--until=":
        assert "duration before now" in cli(*retry, empty).err
    assert "--since" in cli("bulk", "delete", "--since", "1h").err


def test_a_group_is_listed_and_retried(ok, cli: Run, failed):
    first = ok("failure-groups").splitlines()[0]
    group = first.split()[0]
    assert first.startswith(f"{group} failed=2 retrying=0 queue=q task=a type=E first=")
    assert ok("peek", "q", "--failure-group", group).count("\n") == 2
    assert ok("jobs", "list", "--error", "OF B").count("\n") == 1
    assert ok("bulk", "retry", "--group", group, "--dry-run").endswith(" would_retry=2\n")
    assert ok("bulk", "retry", "--group", group) == "ok: action=bulk-retry retried=2\n"
    assert ok("task-stats") == "a queue=q queued=2\nb queue=q failed=1\n"
    assert "delete needs a filter" in cli("bulk", "delete").err
    assert ok("bulk", "cancel", "--task", "a").endswith(" canceled=2\n")
    done = ok("bulk", "delete", "--state", "failed", "--state", "canceled", "--output", "json")
    assert json.loads(done)["deleted"] == 3


def test_a_tenant_is_listed_and_deleted(ok, cli: Run, mq: mqlite.Embedded):
    mq.create_queue("q")
    mq.enqueue("q", id="first", properties={"tenant": "a"})
    mq.enqueue("q", id="second", after="first")
    mq.receive("q")[0].complete()
    assert ok("jobs", "list", "--prop", "tenant=a") == ok("jobs", "list", "--job", "first")
    assert "properties   tenant=a\n" in ok("jobs", "show", "first")
    assert "cannot be evaluated" in cli("jobs", "list", "--prop", "traceparent=t").err
    delete = ("bulk", "delete", "--prop", "tenant=a")
    assert "only with --jobs-only" in cli(*delete).err
    assert "an unselected job needs them: 'first'" in cli(*delete, "--jobs-only").err
    assert ok("bulk", "delete", "--job", "second").endswith(" deleted=1\n")
    assert ok(*delete, "--jobs-only").endswith(" deleted=1\n")


def test_a_long_search_shows_its_progress(cli: Run, mq: mqlite.Embedded, monkeypatch):
    shown = []
    monkeypatch.setattr(ProgressLine, "show", lambda _, text: shown.append(text))
    monkeypatch.setattr(job_search, "MAX_EXAMINED_JOBS", 30)
    monkeypatch.setattr(job_arguments, "JOBS_PER_RANGE", 30)
    mq.create_queue("q")
    mq.enqueue_batch(mqlite.job("q", "x") for _ in range(70))
    cli("jobs", "list", "--arguments", "order")
    assert shown == ["0 of 30 examined", "0 of 60 examined", ""]


@pytest.mark.costly
def test_health_needs_a_recent_heartbeat_from_this_host(ok, cli: Run, database: Path):
    assert "no database at" in cli("health").err
    assert not database.exists()

    def beat(id_: str, host: str, **options) -> None:
        with mqlite.open(database, **options) as mq:
            mq.do(Heartbeat(worker=WorkerReport(id=id_, host=host, pid=7, queues=["q"])))

    beat("other", "elsewhere")
    assert cli("health").code == 1
    with mqlite.open(database) as mq:
        earlier = mqlite.ManualClock(mq.clock.now() - 31_000)
    beat("mine", socket.gethostname(), clock=earlier)
    assert "the last heartbeat" in cli("health").err
    assert "dead     mine " in ok("workers", "list")
    beat("mine", socket.gethostname())
    flags = ((), ("--queue", "q"), ("--queue", "r"), ("--pid", "8"))
    assert [cli("health", *each).code for each in flags] == [0, 0, 1, 1]
    assert "'nope' does not exist" in cli("workers", "drain", "mine", "nope").err
    ok("workers", "drain", "--host", "elsewhere")
    listed = json.loads(ok("workers", "list", "--output", "json"))
    assert {each["id"]: each["state"] for each in listed} == {
        "mine": "running",
        "other": "draining",
    }


def test_the_console_is_for_this_machine_only(cli: Run, mq):
    assert "must be a loopback address" in cli("console", "--addr", ":0").err


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file", "libsql"])
def test_the_console_runs_while_an_application_has_the_database_open(store: str, database: Path):
    with libsql.sqlite_server(database.with_name("remote.db")) as server:
        name = server.url if store == "libsql" else str(database)
        command = [sys.executable, "-m", "mqlite", "console", name, "--addr", "127.0.0.1:0"]
        with mqlite.open(name) as mq:
            mq.create_queue("q", lock_duration="10m")
            mq.send_batch("q", ["dead", "held"])
            dead, held = mq.receive("q", max_messages=2)
            dead.reject()
            with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as console:
                try:
                    _, url, token = (console.stderr.readline().split()[1] for _ in range(3))
                    url = url.removesuffix("/ui/")
                    assert Api(url, None).request("GET", "/ui/").status == 200
                    with (
                        mqlite.connect(url) as nobody,
                        pytest.raises(mqlite.Unauthenticated),
                    ):
                        nobody.list_workers()
                    with mqlite.connect(url, token=token) as client:
                        assert client.retry_matching(queue="q") == 1
                        client.create_queue("new")
                    assert mq.stats("new").total == 0
                    held.complete()
                    assert [message.text for message in mq.receive("q")] == ["dead"]
                finally:
                    console.terminate()
            assert console.returncode == 0


@pytest.mark.parametrize(("action", "outcome"), [("cancel", "canceled"), ("delete", "deleted")])
def test_an_action_on_an_error_spares_a_job_that_has_recovered(ok, mq, action, outcome):
    mq.create_queue("q")
    for id_, delay in ("failing", "1h"), ("recovered", 0):
        mq.enqueue("q", id=id_)
        mq.receive("q")[0].abandon(error="bank is down", delay=delay)
    [held] = mq.receive("q")
    mq.abandon("q", *held.lease, delay="1h", snooze=True)
    before = mq.get_job("recovered")
    assert ok("jobs", "list", "--error", "bank").count("\n") == 1
    assert ok("bulk", action, "--error", "bank").endswith(f" {outcome}=1\n")
    assert mq.get_job("recovered") == before
