"""Stored `on_cancel` jobs survive transactions and a copy."""

import pytest

import mqlite
from mqlite.cli import main
from mqlite.clock import ManualClock, SystemClock
from mqlite.stores import migration_policy
from released.test_additions import outbox, remove_additions
from support import postgres

pytestmark = pytest.mark.slow


@pytest.fixture(params=["file", "postgres"])
def url(request, tmp_path):
    url = postgres.fresh_schema() if request.param == "postgres" else str(tmp_path / "mq.db")
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        mq.create_queue("undo")
    return url


def chain(name):
    return mqlite.chain(
        mqlite.job("q", id=name), mqlite.job("q"), on_cancel=mqlite.job("undo", name)
    )


def cleanups(url):
    with mqlite.open(url, clock=ManualClock(SystemClock().now())) as mq:
        mq.maintain()
        return [job.arguments for job in mq.list_jobs("undo")]


def test_a_callers_transaction_stores_the_call_and_a_copy_keeps_it(url, tmp_path):
    with outbox(url) as transaction:
        transaction.enqueue_batch(chain("a"))
    with mqlite.open(url, clock=ManualClock(SystemClock().now())) as mq:
        mq.cancel_job("a")
    copy = str(tmp_path / "copy.db")
    assert main(["copy", url, copy]) == 0
    assert cleanups(url) == cleanups(copy) == ["a"]


def test_an_unmigrated_database_refuses_only_the_call(url):
    remove_additions(url)
    with migration_policy.using("inspect"), mqlite.open(url) as mq:
        assert mq.cancel_job(mq.enqueue("q")).state == "canceled"
    with pytest.raises(mqlite.SchemaMismatch, match="mqlite migrate"), outbox(url) as transaction:
        transaction.enqueue_batch(chain("a"))


def test_background_maintenance_applies_the_cleanups_limit(url):
    undo = mqlite.job("undo", limit=mqlite.limit("k", concurrency=1))
    with mqlite.open(url) as mq:
        mq.cancel_job(*mq.enqueue_batch(mqlite.chain(mqlite.job("q"), on_cancel=undo)))
        assert mq.receive("undo", wait=20)
        assert mq.get_job(undo).limit_key == "k"


@pytest.mark.parametrize("url", ["postgres"], indirect=True)
def test_maintenance_skips_a_cleanup_whose_group_a_transaction_holds(url, caplog):
    with mqlite.open(url, clock=ManualClock(SystemClock().now())) as mq:
        held = mqlite.chain(mqlite.job("q"), on_cancel=mqlite.job("undo", "held", group_id="g"))
        mq.enqueue_batch([held, chain("free")])
        mq.cancel_matching(queue="q")
    with outbox(url) as transaction:
        transaction.send("undo", "", group_id="g")
        assert cleanups(url) == ["free"]
    assert cleanups(url) == ["held", "free"]
    assert "failure" not in caplog.text
