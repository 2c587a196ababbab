"""During an incident, a repeated request reads less than a page for each failed or held job."""

import psycopg
import pytest

import mqlite
from support.cluster import Cluster, programs
from support.external import missing

JOBS = 1000


@pytest.mark.slow
def test_monitoring_does_not_look_up_each_job():
    if not programs():
        missing("PostgreSQL")
    with (
        Cluster(shared_preload_libraries="pg_stat_statements", fsync="off") as server,
        psycopg.connect(server.url, autocommit=True) as admin,
        mqlite.open(server.url, clock=mqlite.ManualClock()) as mq,
    ):

        def pages(request):
            admin.execute("SELECT pg_stat_statements_reset()")
            assert request()
            total = "SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements"
            return admin.execute(total).fetchone()[0]

        admin.execute("CREATE EXTENSION pg_stat_statements")
        mq.create_queue("q", max_delivery_count=1)
        mq.pause_task("held")
        for task in ("held", "failing"):
            mq.enqueue_batch(mqlite.job("q", "x", subject=task) for _ in range(JOBS))
        while messages := mq.receive("q", max_messages=100):
            for message in messages:
                message.reject()
        assert pages(mq.failure_groups) > JOBS
        mq.enqueue("q", subject="failing")
        mq.receive("q")[0].reject()
        assert pages(mq.failure_groups) < JOBS
        assert mq.failure_groups()[0].dead == JOBS + 1
        assert pages(mq.task_stats) < 2 * JOBS
        assert pages(mq.list_paused_tasks) < JOBS
