"""How many statements and connections a worker costs its server, by `pg_stat_statements`."""

import os
import subprocess
import sys
import time
from contextlib import closing
from statistics import median

import psycopg
import pytest

import mqlite
from support import cluster, external
from support.patience import PATIENCE_S, eventually
from support.postgres import PLAN_SETTINGS

APPLICATION = """
import mqlite
app = mqlite.App()

@app.task(name="add")
def add(x: int) -> int:
    return x + 1
"""
CALLS = f"SELECT coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query !~ 'pg_stat_|{PLAN_SETTINGS}'"
SESSIONS = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'worker'"
DONE = "SELECT count(*) AS not_in_pg_stat_ FROM mqlite_jobs WHERE phase = 'completed'"
MOST_IDLE = 4
BACKGROUND = 8
"""A second, for the polls of two processes and the heartbeats of a busy worker."""
TASKS = 40


@pytest.fixture
def server():
    if cluster.programs() is None:
        external.missing("PostgreSQL")
    with (
        cluster.Cluster(fsync="off", shared_preload_libraries="pg_stat_statements") as started,
        psycopg.connect(started.url, autocommit=True) as connection,
    ):
        connection.execute("CREATE EXTENSION pg_stat_statements")
        yield started.url, lambda sql: connection.execute(sql).fetchone()[0]


@pytest.mark.realtime
def test_a_task_takes_six_statements_and_an_idle_worker_four_a_second(server, tmp_path):
    def one_by_one():
        done = value(DONE)
        for number in range(1, TASKS + 1):
            add.enqueue(number)
            eventually(lambda number=number: value(DONE) == done + number)

    def statements_in(work):
        """A slow machine must not fail the test, so the seconds are returned too."""
        before, began = value(CALLS), time.monotonic()
        work()
        return int(value(CALLS) - before), time.monotonic() - began

    def is_quiet():
        statements, seconds = statements_in(lambda: time.sleep(3))
        return statements <= MOST_IDLE * seconds and value(SESSIONS) <= 3

    url, value = server
    (tmp_path / "tasks.py").write_text(APPLICATION)
    environment = os.environ | {"MQLITE_DB": f"{url}&application_name=worker"}
    command = [sys.executable, "-m", "mqlite", "worker", "tasks:app", "--log-level=error"]
    app = mqlite.App(url)
    add = app.task(name="add")(lambda x: x + 1)
    with subprocess.Popen(command, cwd=tmp_path, env=environment) as worker:
        try:
            assert add.enqueue(1).result(timeout=PATIENCE_S) == 2
            # The median leaves out the rounds with periodic maintenance or a heartbeat's statistics.
            rounds = [statements_in(one_by_one) for _ in range(5)]
            assert median(calls - BACKGROUND * seconds for calls, seconds in rounds) <= 6 * TASKS, (
                rounds
            )
            app.close()
            eventually(is_quiet)
        finally:
            app.close()
            worker.terminate()


@pytest.mark.realtime
@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_only_the_supervisor_of_a_worker_listens(server, tmp_path, keyword):
    url, value = server
    (tmp_path / "tasks.py").write_text(APPLICATION.replace("def add", f"{keyword} add"))
    command = [sys.executable, "-m", "mqlite", "worker", "tasks:app", "--processes=2"]
    # Each listener subscribes to a channel of its own.
    listeners = "SELECT count(*) FROM pg_stat_statements WHERE query LIKE 'LISTEN %_own_%'"
    with closing(mqlite.App(url)) as app:
        job = app.task(name="add")(lambda x: x + 1).enqueue(1)
        with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"MQLITE_DB": url}) as worker:
            try:
                eventually(lambda: job.status().state == "completed" and value(listeners))
            finally:
                worker.terminate()
    assert value(listeners) == 1
