"""The shipped alerts and dashboard on a real Prometheus, with work that bypasses the broker.

The rules run without their `for` delays, which `rules_test.yml` checks. So the test also sees every
alert that a fault would fire if it lasted.
"""

import json
import socket
import subprocess
from contextlib import contextmanager, suppress
from urllib.parse import urlencode
from urllib.request import urlopen

import psycopg
import pytest
import yaml

import mqlite
from mqlite.broker.serve import serving
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import WorkerReport
from ops.test_observability import alerts, dashboard
from support import configured, postgres
from support.external import libraries, program
from support.patience import eventually


@contextmanager
def prometheus(folder, broker_url):
    """Yields a function that returns the values of a query by one label."""
    rules = [rule | {"for": "0s"} for rule in alerts().values()]
    (folder / "rules.yml").write_text(yaml.safe_dump({"groups": [{"name": "all", "rules": rules}]}))
    target = {"targets": [broker_url.removeprefix("http://")]}
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "250ms"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [
            {"job_name": "mqlite", "params": {"compact": ["true"]}, "static_configs": [target]}
        ],
    }
    (folder / "config.yml").write_text(yaml.safe_dump(config))
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"

    def query(expression, label="queue"):
        for name, value in (("$instance", ".*"), ("$queue", ".*"), ("$__rate_interval", "5m")):
            expression = expression.replace(name, value)
        with urlopen(f"http://{address}/api/v1/query?{urlencode({'query': expression})}") as reply:
            series = json.load(reply)["data"]["result"]
        return {each["metric"].get(label): float(each["value"][1]) for each in series}

    def has_scraped():
        with suppress(OSError):
            return query("mqlite_workers")

    flags = f"--config.file=config.yml --storage.tsdb.path=data --web.listen-address={address}"
    with subprocess.Popen(
        [program("prometheus"), *flags.split()], cwd=folder, env=libraries()
    ) as process:
        try:
            eventually(has_scraped)
            yield query
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.realtime
def test_each_fault_fires_its_own_alert_and_the_panels_show_direct_work(tmp_path):
    url, clock = postgres.fresh_schema(), mqlite.ManualClock()
    panels = {each["title"]: each.get("targets", []) for each in dashboard()["panels"]}
    with mqlite.open(url, clock=clock) as broker, mqlite.open(url, clock=clock) as direct:

        def expect_alerts(*names):
            eventually(
                lambda: {*query("ALERTS", "alertname")} == {f"Mqlite{name}" for name in names}
            )

        def heartbeat(problem=""):
            direct.do(Heartbeat(worker=WorkerReport(id="w", queues=["tasks"], problem=problem)))

        def panel(title, label="event"):
            return query(panels[title][0]["expr"], label)

        direct.create_queue("tasks")
        direct.enqueue("tasks", subject="old")
        direct.receive("tasks")[0].reject()
        broker.history()
        with (
            serving(broker, tokens="off", metrics="anonymous") as broker_url,
            prometheus(tmp_path, broker_url) as query,
        ):
            expect_alerts()  # An old failure is not news to a newly deployed broker.

            heartbeat("no model")
            direct.enqueue("tasks", subject="mail")
            expect_alerts("WorkerDead", "WorkersMissing", "QueueUnattended")
            heartbeat()
            direct.pause_queue("tasks")
            expect_alerts()

            direct.create_queue("events", max_delivery_count=1)
            direct.send_batch("events", ["x"] * 21)
            first, *others = direct.receive("events", max_messages=21)
            first.complete()
            for message in others:
                message.abandon()
            expect_alerts("DeadLetters")

            direct.resume_queue("tasks")
            direct.receive("tasks")[0].reject()
            clock.advance(60_000)
            heartbeat()
            broker.history()
            expect_alerts("DeadLetters", "JobsFailed")
            eventually(lambda: panel("Sent, delivered, completed").get("completed"))
            assert [*map(bool, panel("Sent, delivered, completed").values())] == [True] * 3
            assert panel("What went otherwise").keys() == {"failed"}
            assert panel("Dead-lettered in an hour", "queue") == {"events": 20, "tasks": 1}
            for targets in panels.values():
                for target in targets:
                    query(target["expr"])  # An ambiguous match between series fails only on data.


@pytest.mark.slow
def test_an_outage_is_not_a_deleted_database():
    with psycopg.connect(postgres.server(), autocommit=True) as admin:
        url = configured.database()
        name = url.rpartition("dbname=")[2]
        with mqlite.open(url) as mq:
            admin.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
            sessions = (
                f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'"
            )
            eventually(lambda: not admin.execute(sessions).fetchall())
            runtime = mq.observe().runtime
    assert (runtime.read_available, runtime.file_in_place) == (False, True)
