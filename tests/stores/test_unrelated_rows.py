"""No call gets more expensive because of rows that it has no reason to read.

The stories of `plans/calls.py` run on a young site and on each large one. A statement fails if its
work or its estimated cost is both high and several times that on the young site. Fix it with
`engine/lookups.py`, or list it here with its reason. MQLITE_SITE_ROWS makes the sites larger.
"""

from fnmatch import fnmatchcase
from functools import cache
from itertools import count

import psycopg
import pytest

import mqlite
from mqlite.wire.contract import RPCS
from plans import calls, meters, sites
from support import external, insight
from support.cluster import Cluster, programs

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*an id of its own")]
MANY_BLOCKS, MANY_STEPS, HIGH_ESTIMATE = 300, 20_000, 8000
LARGE_SITES = pytest.mark.parametrize("site", sites.LARGE_SITES, ids=lambda site: site.__name__)

# A key is a pattern for "site: story: call: statement".
DELIBERATE_SCANS = {
    "*: monitoring: *: inventory.SELECT_QUEUE_COUNTS_PAGE": "it counts each waiting message once",
    "*: monitoring: *: inventory.COUNT_LIMITED": "it counts the jobs that wait for a limit",
    "*: monitoring: *: inventory.COUNT_BLOCKED_JOBS": "it counts the jobs that wait for others",
    "*: task_counts.COUNT_MESSAGES": "it counts the waiting messages by task, for a cache",
    "*: finished_counts.COUNT_CHUNK": "it counts the finished jobs, for a stored count",
    "*: History: traffic.*": "the first request reads up to 200,000 recent rows of each table",
    "*: History: completion_counts.SELECT_RECEIPTS": "it counts the recent completions",
    "old: monitoring: *: failure_groups.*": "the request is for the failures of all queues",
    "*: ListLimits: limit_overrides.*": "it counts the waiting jobs of each listed key",
    "*: CheckName: name_hints.*": "it looks for a similar name in a fixed number of rows",
    "*: erasure: *: janitor.*": "an erasure ends with a search for orphans",
    "*: searches: *": "no index covers a job's limit, or the reason why it is deferred",
    "*: job_states: *": "jobs share the indexes of states with plain messages and other phases",
    "old: pausing_an_old_task: PauseTask: job_*": "it reads the task's jobs or the due messages, whichever are fewer",
    "old: pausing_an_old_task: PauseTask: paging.*": "it looks into each of the many queues",
    "*: pass payloads: *": "the hourly search for orphans reads each table, in chunks",
    "*: retention.SELECT_NEWEST_OVER_COUNT": "it counts a queue's dead letters, up to its bound",
}
HIGH_ESTIMATES = {
    "*: unattended_queues.SELECT_QUEUES_OF_RECEIPTS": "it counts a rare lookup for each of 5,000 receipts",
    "fan_out: *: job_graph.SELECT_AWAITED": "the average parent has thousands of children",
    "fan_out: *: job_selection.SELECT_CREATED_CHILDREN": "the same",
    "limited: *: readiness.SELECT_QUEUE_WITH_WORK": "it includes a search that is skipped",
    "limited: *: unattended_queues.SELECT_STALLED_QUEUES": "an emptied index keeps its pages",
    "limited: *: janitor.SELECT_REMOVED_QUEUE": "an emptied index keeps its pages",
    "limited: *: SELECT pg_stat_get_xact_tuples_returned*": "an emptied index keeps its pages",
}
"""These statements read few blocks, and never run in an application's transaction."""
AFTER_SQLITE_ANALYZE = {
    "fan_out: *: canceled_dependents.SELECT_UNSUCCESSFUL_PREDECESSORS": "a Bloom filter of all jobs",
    "fan_out: *: waits.SELECT_CHILDREN_OF_CANCELED": "a Bloom filter of all jobs",
    "fan_out: *: chunks.SELECT_IF_TOO_LARGE": "one job has all events, whose index cannot be named",
    "fan_out: *: job_events.SELECT_SIZES_OF_ROOT": "the same",
    "groups: *: replay_copying.SELECT_ENDS": "one topic has all history, whose index cannot be named",
}
"""mqlite never runs ANALYZE on a file, but an application that shares the file may."""


def check(site, large, young, many, allowed):
    faults = {}
    # A call may take another path on the young site, where a different call runs its statement.
    highest = {key[2]: cost for key, cost in sorted(young.costs.items(), key=lambda x: x[1].work)}
    for key, cost in large.costs.items():
        name = ": ".join((site.__name__, *key))
        base = young.costs.get(key) or highest.get(key[2], meters.Cost())
        works_more = cost.work > max(many, 5 * base.work)
        if works_more or cost.estimate > max(HIGH_ESTIMATE, 3 * base.estimate):
            patterns = allowed if works_more else allowed | HIGH_ESTIMATES
            if not any(fnmatchcase(name, pattern) for pattern in patterns):
                figures = (
                    f"work {base.work} -> {cost.work}, estimate {base.estimate} -> {cost.estimate}"
                )
                faults[f"{name} ({figures})"] = cost.plan
    print(*(f"{name}\n{plan}" for name, plan in faults.items()), sep="\n")
    assert not faults, "\n".join(faults)


def work_of(meter, story, call):
    return sum(cost.work for key, cost in meter.costs.items() if key[:2] == (story, call))


@pytest.fixture(scope="module")
def on_postgres():
    if not programs():
        external.missing("PostgreSQL")
    numbers = count()

    @cache
    def measure(site, *, everything):
        name, clock = f"site_{next(numbers)}", mqlite.ManualClock(sites.START)
        url = server.url.replace("/postgres?", f"/{name}?")
        with psycopg.connect(server.url, autocommit=True) as admin:
            admin.execute(f"CREATE DATABASE {name}")
        with mqlite.open(url, clock=clock) as mq, psycopg.connect(url, autocommit=True) as admin:
            # Before a table's first VACUUM, an index alone cannot count its rows.
            command = "ANALYZE" if site is sites.backlog else "VACUUM ANALYZE"
            sites.build(site, mq, clock, lambda: admin.execute(command))
            if site is sites.jobs:
                # Each of its full pages has room for just one more small row. So every message of a
                # story would get a page of its own, and cost a block when it is dead.
                admin.execute("ALTER TABLE mqlite_messages SET (fillfactor = 60)")
            for setting, value in meters.EXPLAIN_EVERYTHING.items():
                admin.execute(f"ALTER DATABASE {name} SET {setting} = '{value}'")
        with (
            mqlite.open(url, clock=clock) as mq,
            psycopg.connect(url, autocommit=True) as connection,
            server.log.open("r+") as log,
        ):
            meter = meters.PostgresMeter(mq, clock, log, connection)
            meter.run([*calls.FREQUENT, meter.polls, meter.outbox_messages])
            if everything:
                meter.run([meter.outbox_jobs, *calls.OTHERS, meter.scrape, meter.maintenance])
            log.truncate(0)
        return meter

    with Cluster(fsync="off", autovacuum="off") as server:
        yield measure


@pytest.mark.landing
def test_the_frequent_calls_on_postgresql(on_postgres):
    young = on_postgres(sites.young, everything=False)
    for site in sites.backlog, sites.groups:
        large = on_postgres(site, everything=False)
        check(site, large, young, MANY_BLOCKS, {})
        assert 0 < work_of(large, "status", "Status") < 1000


@LARGE_SITES
def test_every_call_on_postgresql(on_postgres, site):
    large, young = (on_postgres(each, everything=True) for each in (site, sites.young))
    check(site, large, young, MANY_BLOCKS, DELIBERATE_SCANS)
    # Counting may read a backlog once, but not again for each other queue.
    assert 0 < work_of(large, "monitoring", "Observe") < sites.ROWS / 2
    assert [key for key, cost in large.costs.items() if cost.is_compiled] == []


@cache
def on_sqlite(site, command):
    clock = mqlite.ManualClock(sites.START)
    with mqlite.open(":memory:", clock=clock) as mq:
        sites.build(site, mq, clock, lambda: insight.writing(mq.core.store).execute(command))
        meter = meters.SqliteMeter(mq, clock)
        meter.run([*calls.FREQUENT, *calls.OTHERS, meter.scrape, meter.maintenance])
    return meter


@LARGE_SITES
@pytest.mark.parametrize("command", ["", "ANALYZE"], ids=["without statistics", "analyzed"])
def test_every_call_on_sqlite(site, command):
    allowed = DELIBERATE_SCANS | (AFTER_SQLITE_ANALYZE if command else {})
    check(site, on_sqlite(site, command), on_sqlite(sites.young, ""), MANY_STEPS, allowed)


@pytest.mark.landing
def test_the_stories_have_every_operation_of_the_contract():
    missing = {rpc.request_type.__name__ for rpc in RPCS} - on_sqlite(sites.young, "").called
    assert not missing, "add them to tests/plans/calls.py"
