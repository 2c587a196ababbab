"""A connection plans its claims and completions once, and those plans suit a later backlog."""

import math
from contextlib import nullcontext

import psycopg
import pytest

import mqlite
from mqlite.requests.receiving import Receive
from mqlite.stores.postgres import generic_plans, pool, store
from mqlite.stores.postgres.statements import render
from plans import calls, meters, sites
from support import external, postgres
from support.cluster import Cluster, programs
from support.pooler import pooler

pytestmark = pytest.mark.slow

RECORD_SETTINGS = """
CREATE TABLE {schema}.seen (action text, mode text, seqscan text);
CREATE FUNCTION {schema}.record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO {schema}.seen
    VALUES (TG_OP, current_setting('plan_cache_mode'), current_setting('enable_seqscan'));
    RETURN NULL; END $$;
CREATE TRIGGER record AFTER INSERT OR UPDATE OR DELETE ON {schema}.mqlite_messages
    FOR EACH ROW EXECUTE FUNCTION {schema}.record()
"""


@pytest.fixture(autouse=True)
def plans_are_kept(monkeypatch):
    monkeypatch.setattr(store, "REPLAN_S", math.inf)
    monkeypatch.setattr(pool, "_MAX_IDLE_S", math.inf)


@pytest.fixture(scope="module")
def server():
    """The plans of the role `measured` go to the log."""
    if not programs():
        external.missing("PostgreSQL")
    options = {"shared_preload_libraries": "pg_stat_statements", "autovacuum": "off"}
    with (
        Cluster(fsync="off", **options, **{"pg_stat_statements.track_planning": "on"}) as cluster,
        psycopg.connect(cluster.url, autocommit=True) as admin,
    ):
        admin.execute("CREATE ROLE measured SUPERUSER LOGIN")
        for setting, value in meters.EXPLAIN_EVERYTHING.items():
            admin.execute(f"ALTER ROLE measured SET {setting} = '{value}'")
        yield cluster


@pytest.fixture
def url(server):
    with psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute("CREATE DATABASE site")
        yield server.url.replace("/postgres?", "/site?")
        admin.execute("DROP DATABASE site WITH (FORCE)")


def task_claims(mq, name):
    mq.enqueue_batch(mqlite.job("own", "{}", subject="small") for _ in range(3))
    request = Receive(queue="own", max_messages=3, prefetch_tasks=["small"], max_last_deliveries=1)
    leases = [(each.seq_number, each.lock_token) for each in mq.do(request).messages]
    mq.complete_batch("own", leases)
    mq.do(request)


def successors(mq, name):
    mq.create_queue(name)
    mq.send_batch(name, [mqlite.message("x", group_id="g")] * 6)
    messages = []
    for _ in range(6):
        [message] = messages or mq.receive(name)
        _, messages = mq._complete_and_lease(name, [message.lease], is_worker=True)


def grouped_jobs(mq, name):
    mq.create_queue(name)
    mq.enqueue_batch(mqlite.job(name, group_id="g") for _ in range(3))
    for _ in range(3):
        mq.complete_batch(name, mq.receive(name), results=[1])


STORIES = calls.messages, calls.worker_claims, task_claims, successors, grouped_jobs


@pytest.mark.parametrize("mode", ["standard", "group_fifo"])
@pytest.mark.parametrize("kind", ["message", "job"])
@pytest.mark.parametrize(
    "options",
    [{"max_messages": 1}, {"max_last_deliveries": 0}, {"max_per_group": 2}, {"report_due": True}],
    ids=str,
)
def test_a_new_connection_plans_them_once(url, mode, kind, options):
    with (
        mqlite.open(f"{url}&connections=1", clock=mqlite.ManualClock()) as mq,
        psycopg.connect(url, autocommit=True) as admin,
    ):
        admin.execute("CREATE EXTENSION pg_stat_statements")
        mq.create_queue("q", ordering_mode=mode)
        admin.execute("SELECT pg_stat_statements_reset()")
        for _ in range(8):
            (mq.send if kind == "message" else mq.enqueue)("q", "x", group_id="a")
            [claimed] = mq.do(Receive(queue="q", **{"max_messages": 3} | options)).messages
            mq.complete_batch("q", [(claimed.seq_number, claimed.lock_token)])
        plans = admin.execute(
            "SELECT plans FROM pg_stat_statements"
            " WHERE calls > 4 AND query ~ 'WITH (batch|candidates|leased|deleted|ended) AS'"
        ).fetchall()
    # The main pool and that for settlements each make their own plans.
    assert plans
    assert max(plans) <= (2,)


@pytest.mark.parametrize("site", [sites.groups, sites.jobs], ids=lambda site: site.__name__)
@pytest.mark.parametrize("first_command", ["", "VACUUM ANALYZE"], ids=["new", "analyzed"])
def test_plans_for_empty_tables_read_no_backlog(server, url, site, first_command):
    clock = mqlite.ManualClock(sites.START)
    names = {meters.name_of(render("public", sql).sql) for sql in generic_plans.STATEMENTS}
    with (
        mqlite.open(url, clock=clock) as mq,
        mqlite.open(f"{url}&user=measured&connections=1", clock=clock) as measured,
        psycopg.connect(url, autocommit=True) as admin,
        server.log.open("r+") as log,
    ):

        def blocks_by_statement(phase):
            """Each figure is the total of a story, which runs a statement several times."""
            meter = meters.PostgresMeter(measured, clock, log, admin)
            for story in STORIES:
                meter.story = story.__name__
                story(measured, f"{phase} {meter.story}")
                meter.record("")
            log.truncate(0)
            found = dict.fromkeys(names, 0)
            for (*_, name), cost in meter.costs.items():
                name = "settle_batch.DELETE_SIMPLE_MESSAGES" if "WITH deleted" in name else name
                if name in names:
                    found[name] = max(found[name], cost.work)
            return found

        sites.build(lambda *_: None, mq, clock, None)
        admin.execute(first_command)
        assert all(blocks_by_statement("empty").values())
        site(mq, clock, mq.maintain)
        [(table,)] = admin.execute("SELECT pg_relation_size('mqlite_messages') / 8192")
        for command in "", "ANALYZE":
            admin.execute(command)
            found = blocks_by_statement(f"large {command}")
            assert {name: blocks for name, blocks in found.items() if blocks >= table} == {}


@pytest.mark.parametrize("route", ["direct", "pgbouncer"])
def test_the_settings_reach_no_other_statement(route):
    direct, _, schema = postgres.fresh_schema().rpartition("schema=")
    default = "auto", "on"
    with (
        pooler(1) if route == "pgbouncer" else nullcontext(direct) as url,
        mqlite.open(f"{url}schema={schema}&connections=1") as mq,
        psycopg.connect(url.rstrip("&?"), autocommit=True, prepare_threshold=None) as connection,
    ):
        # PgBouncer cannot prepare statements before 1.21, so a generic plan would save nothing.
        can_prepare = route == "direct" or mq.core.store.location.supports_prepared_statements
        planned_once = ("force_generic_plan", "off") if can_prepare else default
        mq.create_queue("q")
        connection.execute(RECORD_SETTINGS.format(schema=schema))

        def seen():
            return {*connection.execute(f"DELETE FROM {schema}.seen RETURNING *")}

        for _ in range(2):
            mq.send("q", "x")
            mq.complete_batch("q", mq.receive("q"))
        assert seen() == {
            ("INSERT", *default),
            ("UPDATE", *planned_once),
            ("DELETE", *planned_once),
        }
        mq.send_batch("q", ["x", "y"])
        first, second = mq.receive("q", max_messages=2)
        seen()
        with mq.transaction() as transaction:
            transaction.complete_batch("q", [first])
            assert transaction.execute("SHOW plan_cache_mode").fetchone() == ("auto",)
        with connection.transaction():
            mq.join(connection).complete_batch("q", [second])
        assert seen() == {("DELETE", *default)}
