"""Quotas and caps next to 0.7.0, on its schema, in an application's transaction, and in a copy."""

from contextlib import ExitStack

import pytest

import mqlite
from contract.test_limit_options import drain
from contract.test_quotas import add, costing, started, used
from mqlite import testing
from mqlite.cli import main
from mqlite.stores.factory import copy_database
from released import test_additions
from released.test_additions import ADDITIONS, outbox, rows
from released.test_older_workers import running_worker, start
from released.test_reruns import responds
from support.external import free_port
from support.patience import PATIENCE_S, eventually

url = test_additions.url
WITH_OUTBOX = pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
PREVIOUS = """
import sys, mqlite
from mqlite import testing
assert not hasattr(mqlite.Limit, "quota")
with mqlite.open(sys.argv[1], clock=mqlite.ManualClock()) as mq:
    mq.reset_limit("k")
    testing.later(mq, "1h")
    assert len(mq.list_schedules()) == len(mq.list_limits()) == 1
    mq.complete_batch("q", messages := mq.receive("q", max_messages=9))
    assert (len(messages), mq.examine()) == (4, [])
    mq.delete_matching(state="completed")
    for id_ in "123":
        mq.enqueue("q", id=id_, limit=mqlite.limit("k", concurrency=1))
"""


@pytest.mark.slow
def test_0_7_runs_the_jobs_and_strands_none(url, tmp_path):
    clock = mqlite.ManualClock()
    with mqlite.open(url, clock=clock) as mq:
        mq.create_queue("q")
        add(mq, "a1 a2 b1", 60, count="starts", share_concurrency=1)
        mq.set_limit("k", rate=9, quota=70)
        mq.create_schedule("s", cron="@hourly", job=mqlite.job("q", limit=costing(5, rate=9)))
    with start("0.7.0", tmp_path, {}, "-c", PREVIOUS, url) as process:
        assert process.wait(PATIENCE_S) == 0
    with mqlite.open(url, clock=clock) as mq:
        mq.delete_schedule("s")
        testing.later(mq, "3h")
        assert (drain(mq), rows(url, "SELECT * FROM mqlite_job_costs")) == ("1 2 3", [])
        add(mq, "c1 c2 c3", 50)
        assert drain(mq) == "c1 c2"


@pytest.mark.slow
def test_a_broker_of_0_7_refuses_the_options_by_name(tmp_path):
    path, address = str(tmp_path / "mq.db"), f"127.0.0.1:{free_port()}"
    with mqlite.open(path) as mq:
        mq.create_queue("q")
    variables = {"MQLITE_DB": path, "MQLITE_TOKENS": "off"}
    with (
        start("0.7.0", tmp_path, variables, "-m", "mqlite", "serve", "--addr", address) as broker,
        mqlite.connect(f"http://{address}") as old,
        ExitStack() as stack,
    ):
        stack.callback(broker.kill)
        eventually(lambda: responds(old))
        for name in "quota", "share_concurrency":
            job = mqlite.job("q", limit=mqlite.limit("k", rate=1, share="a", **{name: 1}))
            with pytest.raises(mqlite.MqliteError, match=name):
                old.enqueue_batch([job])
            with pytest.raises(mqlite.MqliteError, match=name):
                old.create_schedule("s", cron="@daily", job=job)
            with pytest.raises(mqlite.MqliteError, match=name):
                old.set_limit("k", rate=1, **{name: 1})
        add(old, "a1 a2 a3", rate=1)
        old.set_limit("k", rate=2)
        old.create_schedule(
            "s", cron="@yearly", job=mqlite.job("q", limit=mqlite.limit("k", rate=1))
        )
        assert drain(old) == "a1 a2"


@pytest.mark.slow
def test_a_worker_of_0_7_is_named(tmp_path):
    path = str(tmp_path / "mq.db")
    with running_worker("0.7.0", tmp_path, MQLITE_DB=path) as (_, id_), mqlite.open(path) as mq:
        mq.create_queue("q")
        for call in (
            lambda: mq.enqueue("q", limit=costing(5)),
            lambda: mq.set_limit("k", quota=9),
        ):
            with pytest.warns(UserWarning, match=f"ignore quota.*'{id_}'"):
                call()
        assert any("ignore quota" in text for text in mq.status().warnings)


@WITH_OUTBOX
def test_the_schema_of_0_7_refuses_only_the_new_options(url):
    with mqlite.open(url) as mq:
        mq.create_queue("q")
    for migration in ADDITIONS:
        for table in migration.tables if migration.version >= 35 else ():
            rows(url, f"DROP TABLE {table}")
    rows(url, "DELETE FROM mqlite_additions WHERE version >= 35 RETURNING 1")
    with outbox(url) as box:
        add(box, "a1 a2", concurrency=1)
    with pytest.raises(mqlite.SchemaMismatch, match="mqlite migrate"), outbox(url) as box:
        add(box, "b1", 5)
    for command in "limits list", "jobs show a2", "schedules list", "status", "doctor":
        assert main([*command.split(), "--db", url]) == 0
    with mqlite.open(url) as mq:
        assert drain(mq) == "a1 a2"


@WITH_OUTBOX
def test_transactions_keep_the_bounds(url):
    with mqlite.open(url, clock=mqlite.ManualClock(2 * 10**12)) as mq:
        mq.create_queue("q")
        with outbox(url) as box:
            add(box, "a1 a2 a3 b1", 30, share_concurrency=1)
        first, second = mq.receive("q", max_messages=9)
        assert (first.job_id, second.job_id) == ("a1", "b1")
        with mq.transaction() as tx:
            tx.complete("q", *first.lease)
            add(tx, "c1", 40, share_concurrency=1)
        assert (started(mq), used(mq)) == ("a2", 90)


def test_a_new_slot_in_a_copy_meets_no_old_cost(url, tmp_path):
    with mqlite.open(source := str(tmp_path / "source.db"), clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        add(mq, "1", 30), add(mq, "2", 60)
        mq.cancel_job("2")
    copy_database(source, url, lambda *_: None)
    with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
        add(mq, "3", 1)
        assert used(mq) == 31
