"""Causes the failure of each runbook on a real broker, and feeds its compact scrapes to the shipped
rules. The broker's clock moves a minute between scrapes, so the rules keep their `for` delays."""

import json
import re
import sqlite3
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace
from urllib.parse import urlencode

import psycopg
import pytest

import mqlite
from broker.support import TOKEN, Api
from contract.test_routing import held_buffer
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import TaskSample, WorkerReport
from ops.test_observability import FOLDER, ROOT, RULES, alerts, dashboard, promtool, read_yaml
from support import postgres
from support.patience import eventually

pytestmark = pytest.mark.slow

FIRING = 'group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1d]))'
HEALTHY_MINUTES = 6
INCIDENTS = []


class Site:
    def __init__(self, folder, database, stack):
        self.folder, self.database, self.stack = folder, database, stack
        self.clock = mqlite.ManualClock()
        self.mq = stack.enter_context(mqlite.open(database, clock=self.clock, share=True))
        self.mq.create_queue("q")
        self.mq.subscribe("orders", "billing")
        self.broker = stack.enter_context(ExitStack())
        self.api = Api(self.broker.enter_context(self.mq.serving(tokens=[TOKEN], metrics=True)))
        self.scrapes = []
        self.pass_minutes(HEALTHY_MINUTES)

    def pass_minutes(self, minutes, each_minute=lambda: None):
        for _ in range(minutes):
            self.clock.advance(60_000)
            each_minute()
            self.scrapes.append(self._scrape())

    def _scrape(self):
        [job] = read_yaml(FOLDER / "prometheus/prometheus.yml")["scrape_configs"]
        try:
            reply = self.api.request("GET", f"/metrics?{urlencode(job['params'], doseq=True)}")
        except ConnectionError:
            return {("up", ""): "0"}
        assert reply.status == 200
        samples = re.findall(r"^(\w+)(?:\{(.*)\})? (\S+)$", reply.raw.decode(), re.M)
        return {("up", ""): "1"} | {(name, labels): value for name, labels, value in samples}

    def connect(self):
        return self.stack.enter_context(
            closing(sqlite3.connect(self.database, isolation_level=None))
        )

    def heartbeat(self, *samples):
        worker = WorkerReport(id="w", queues=["q"])
        self.mq.do(Heartbeat(worker=worker, batch=len(self.scrapes), samples=[*samples]))

    def expect(self, *checks):
        """Each check is a query, a minute, and the labels of its results, whose values are 1."""
        series = [
            {
                "series": f'{name}{{job="mqlite",instance="b",{labels}}}',
                "values": " ".join(each.get((name, labels), "stale") for each in self.scrapes),
            }
            for name, labels in set().union(*self.scrapes)
        ]
        queries = [
            {
                "expr": query,
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": each, "value": 1} for each in results],
            }
            for query, minute, results in checks
        ]
        test = {"interval": "1m", "input_series": series, "promql_expr_test": queries}
        file = self.folder / "test.yml"
        file.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
        promtool("test", "rules", file)

    def expect_alerts(self, *names):
        fired = [f'{{alertname="Mqlite{name}"}}' for name in names]
        self.expect((FIRING, HEALTHY_MINUTES - 1, []), (FIRING, len(self.scrapes) - 1, fired))


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(tmp_path, tmp_path / "mq.db", stack)


def incident(runbook, *names):
    """Registers a failure, with all alerts that it fires."""
    return lambda cause: INCIDENTS.append(pytest.param(runbook, cause, names, id=cause.__name__))


@incident("The broker cannot be scraped", "Down")
def stopped_broker(site):
    site.broker.close()
    site.pass_minutes(3)


@incident("The disk is full", "DiskFull")
def full_disk(site):
    with site.mq.transaction() as transaction:
        transaction.execute("PRAGMA max_page_count = 1")
    reply = site.api.post("Send", {"queue": "q", "messages": [{"body": "eHh4" * 200_000}]})
    assert reply.json["reason"] == "disk_full"
    assert site.api.request("GET", "/readyz").status == 200
    site.pass_minutes(1)


@incident("A subscriber stalls", "BacklogOld")
def dead_subscriber(site):
    site.mq.publish("orders", "placed")
    site.pass_minutes(27)


@incident("The database is gone", "DatabaseGone", "StorageFailing")
def moved_file(site):
    site.database.rename(site.folder / "moved.db")
    eventually(lambda: site.api.post("CreateQueue", {"name": "q"}).status == 503)
    site.pass_minutes(1)


@incident("The database fails", "StorageFailing", "CollectionFailing", "CollectionStale")
def lost_table(site):
    site.connect().execute("DROP TABLE mqlite_messages")
    site.pass_minutes(6)


@incident("The database is busy", "StorageBusy", "RequestsFailing")
def held_writer_lock(site):
    site.connect().execute("BEGIN IMMEDIATE")
    # Each operation fails at its first call, so its series never had the value 0.
    for operation, request in (
        ("Send", {"queue": "q", "messages": [{}]}),
        ("CreateQueue", {"name": "new"}),
    ):
        assert site.api.post(operation, request).status == 503
        site.pass_minutes(3)
    assert site.api.request("GET", "/readyz").status == 200


@incident("The write-ahead log grows", "LogPinned")
def open_read_transaction(site):
    site.connect().executescript("BEGIN; SELECT * FROM mqlite_queues")
    for _ in range(270):
        site.mq.send("q", b"x" * 1_000_000)
    site.pass_minutes(11)


@incident("Messages pile up", "BacklogOld", "QueuePaused")
def unconsumed_and_paused_queues(site):
    site.api.send("q", b"x")
    site.mq.publish("orders", "placed")
    site.mq.pause_queue("billing")
    site.pass_minutes(27)


@incident("Tasks fail", "TaskFailing", "JobsFailed", "DeadLetters")
def failing_task_among_subjects_with_ids(site):
    def work():
        site.mq.enqueue("q", subject="mail")
        site.mq.receive("q")[0].reject()
        site.heartbeat(*subjects_with_ids(), TaskSample(queue="q", task="mail", failed=1))

    site.pass_minutes(13, work)


def subjects_with_ids():
    return [TaskSample(queue="q", task=f"device.{n}", succeeded=1) for n in range(150)]


@incident("Jobs wait", "WorkerDead", "WorkersMissing", "QueueUnattended")
def killed_worker(site):
    site.heartbeat()
    site.mq.enqueue("q", subject="mail")
    site.pass_minutes(16)


@incident("Jobs wait", "QueueUnattended")
def forgotten_queue_next_to_subjects_with_ids(site):
    site.mq.create_queue("invoices")
    site.mq.enqueue("invoices", subject="mail")
    site.pass_minutes(16, lambda: site.heartbeat(*subjects_with_ids()))


@incident("Dead letters", "DeadLetters")
def rejected_message(site):
    site.api.send("q", b"x")
    site.mq.receive("q")[0].reject()
    site.pass_minutes(1)


@incident("A group is blocked", "GroupBlocked", "DeadLetters")
def blocked_group(site):
    site.mq.update_queue("q", block_on_dead_letter=True)
    site.mq.send("q", "placed", group_id="order")
    site.mq.receive("q")[0].reject()
    site.pass_minutes(6)


@incident("Accepted messages are dropped", "PublishesDropped")
def subscription_changed_before_the_write(site):
    world = SimpleNamespace(mq=site.mq, core=site.mq.core)
    with pytest.MonkeyPatch.context() as patch, held_buffer(world, patch):
        site.mq.publish("orders", "placed", wait=False)
        site.mq.create_queue("billing", kind="subscription", ordering_mode="group_fifo")
    site.pass_minutes(1)


@incident("A filter fails", "FilterFailing")
def missing_field(site):
    site.mq.subscribe("orders", "large", expr="body_json.total > 100")
    site.mq.publish("orders", json={})
    site.pass_minutes(1)


@incident("Maintenance fails or lags", "MaintenanceFailing", "StorageFailing")
def failing_cleanup(site):
    def maintain():
        with suppress(mqlite.MqliteError, sqlite3.Error):
            site.mq.maintain()

    site.connect().execute("DROP TABLE mqlite_receipts")
    site.pass_minutes(5, maintain)


@incident("Credentials are refused", "AuthenticationFailing")
def wrong_token(site):
    client = Api(site.api.url, "outdated")
    site.pass_minutes(15, lambda: [client.post("Send", {}) for _ in range(90)])


@pytest.mark.parametrize(("runbook", "cause", "names"), INCIDENTS)
def test_an_incident_fires_its_alerts_and_no_others(site, runbook, cause, names):
    cause(site)
    site.expect_alerts(*names)
    _, anchor = alerts()[f"Mqlite{names[0]}"]["annotations"]["runbook_url"].split("#")
    wanted = anchor_of(runbook)
    assert anchor == wanted or f"(#{wanted})" in runbooks()[anchor]


def anchor_of(title):
    return title.lower().replace(" ", "-")


def runbooks():
    sections = (ROOT / "docs/operations.md").read_text().split("## Runbooks")[1].split("\n### ")
    return {anchor_of(each.partition("\n")[0]): each for each in sections[1:]}


def test_every_runbook_has_an_incident():
    assert {anchor_of(each.values[0]) for each in INCIDENTS} == runbooks().keys()


def test_a_healthy_site_fires_nothing(site):
    def work():
        site.api.send("q", b"x")
        site.mq.enqueue("q", subject="mail")
        site.mq.publish("orders", "placed")
        for queue in "q", "q", "billing":
            site.mq.receive(queue)[0].complete()
        site.heartbeat(TaskSample(queue="q", task="mail", succeeded=1))
        site.mq.maintain()

    site.pass_minutes(70, work)
    site.expect_alerts()


def test_a_lost_database_server_fires_its_alerts(tmp_path):
    with ExitStack() as stack:
        admin = stack.enter_context(psycopg.connect(postgres.server(), autocommit=True))
        admin.execute("CREATE DATABASE incident")
        site = Site(tmp_path, f"{postgres.server()}&dbname=incident", stack)
        admin.execute("DROP DATABASE incident WITH (FORCE)")
        site.pass_minutes(3)
        site.expect_alerts("StorageFailing", "StorageUnreadable", "CollectionFailing")


def test_an_outage_fires_no_maintenance_alert_during_it_or_afterwards(tmp_path):
    def maintain():
        with suppress(mqlite.MqliteError):
            site.mq.maintain()

    with ExitStack() as stack:
        admin = stack.enter_context(psycopg.connect(postgres.server(), autocommit=True))
        admin.execute("CREATE DATABASE outage")
        site = Site(tmp_path, f"{postgres.server()}&dbname=outage", stack)
        admin.execute("ALTER DATABASE outage ALLOW_CONNECTIONS false")
        admin.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'outage'"
        )
        site.pass_minutes(5, maintain)
        admin.execute("ALTER DATABASE outage ALLOW_CONNECTIONS true")
        site.pass_minutes(4)  # On a server, the next pass can be minutes away.
        site.pass_minutes(16, maintain)
        site.expect_alerts("StorageFailing", "StorageUnreadable", "CollectionFailing")


def test_no_tile_shows_an_old_value_while_the_broker_is_down(site):
    site.broker.close()
    site.pass_minutes(1)
    checks = []
    for [target] in (each["targets"] for each in dashboard()["panels"] if each["type"] == "stat"):
        assert (target["instant"], target["range"]) == (True, False)
        query = re.sub(r"\$\w+", ".*", target["expr"])
        checks += [
            (f"count({query})", HEALTHY_MINUTES - 1, ["{}"]),
            (f"{query} unless up == 0" if query.startswith("up") else query, HEALTHY_MINUTES, []),
        ]
    site.expect(*checks)
