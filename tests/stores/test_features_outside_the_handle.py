"""Blocked groups, cleanups, histories, pauses and quotas also hold for outboxes, `copy` and `doctor`."""

import pytest

import mqlite
from contract.test_quotas import add, started, used
from mqlite import testing
from mqlite.cli import main
from mqlite.clock import ManualClock, SystemClock
from mqlite.engine.state.jobs import waits
from mqlite.engine.statements import Sql
from mqlite.stores.factory import copy_database, examine_database
from mqlite.stores.urls import is_server_url
from support import databases
from support.databases import fill, outbox, rows

url = databases.url
WITH_OUTBOX = pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)


def block(url):
    with mqlite.open(url) as mq:
        mq.create_queue("q", block_on_dead_letter=True)
        for text in ("placed", "canceled"):
            mq.send("q", text, group_id="g")
        mq.receive("q")[0].reject()


@WITH_OUTBOX
def test_what_an_outbox_sends_to_a_blocked_group_waits(url):
    block(url)
    with outbox(url) as box:
        box.send("q", "refunded", group_id="g")
    with mqlite.open(url) as mq:
        mq.maintain()
        assert mq.receive("q") == []
        assert mq.list_stats()[0].blocked_messages == 2


def test_a_copy_keeps_the_setting_and_the_block(url, tmp_path):
    source = str(tmp_path / "source.db")
    block(source)
    copy_database(source, url, lambda *_: None)
    assert examine_database(url).problems == []
    with mqlite.open(url) as mq:
        assert mq.list_queues()[0].config.block_on_dead_letter
        assert mq.receive("q") == []
        mq.purge("q")
        assert [message.text for message in mq.receive("q")] == ["canceled"]


def test_doctor_keeps_a_block_unless_the_setting_is_lost(url):
    block(url)
    with mqlite.open(url) as mq:
        mq.repair()
        assert (mq.examine(), mq.receive("q")) == ([], [])
    rows(url, "UPDATE mqlite_queues SET block_on_dead_letter = 0 RETURNING id")
    assert examine_database(url).problems == ["a dead letter is in a FIFO group: (1,)"]
    with mqlite.open(url) as mq:
        mq.repair()
        assert [message.text for message in mq.receive("q")] == ["canceled"]


def create_queues(url):
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        mq.create_queue("undo")


def chain(name):
    return mqlite.chain(
        mqlite.job("q", id=name), mqlite.job("q"), on_cancel=mqlite.job("undo", name)
    )


def cleanups(url):
    with mqlite.open(url, clock=ManualClock(SystemClock().now())) as mq:
        mq.maintain()
        return [job.arguments for job in mq.list_jobs("undo")]


@WITH_OUTBOX
def test_a_callers_transaction_stores_the_call_and_a_copy_keeps_it(url, tmp_path):
    create_queues(url)
    with outbox(url) as transaction:
        transaction.enqueue_batch(chain("a"))
    with mqlite.open(url, clock=ManualClock(SystemClock().now())) as mq:
        mq.cancel_job("a")
    copy = str(tmp_path / "copy.db")
    assert main(["copy", url, copy]) == 0
    assert cleanups(url) == cleanups(copy) == ["a"]


@WITH_OUTBOX
def test_background_maintenance_applies_the_cleanups_limit(url):
    create_queues(url)
    undo = mqlite.job("undo", limit=mqlite.limit("k", concurrency=1))
    with mqlite.open(url) as mq:
        mq.cancel_job(*mq.enqueue_batch(mqlite.chain(mqlite.job("q"), on_cancel=undo)))
        assert mq.receive("undo", wait=20)
        assert mq.get_job(undo).limit_key == "k"


@pytest.mark.parametrize("url", ["postgres"], indirect=True)
def test_maintenance_skips_a_cleanup_whose_group_a_transaction_holds(url, caplog):
    create_queues(url)
    with mqlite.open(url, clock=ManualClock(SystemClock().now())) as mq:
        held = mqlite.chain(mqlite.job("q"), on_cancel=mqlite.job("undo", "held", group_id="g"))
        mq.enqueue_batch([held, chain("free")])
        mq.cancel_matching(queue="q")
    with outbox(url) as transaction:
        transaction.send("undo", "", group_id="g")
        assert cleanups(url) == ["free"]
    assert cleanups(url) == ["held", "free"]
    assert "failure" not in caplog.text


@WITH_OUTBOX
def test_a_copy_has_the_history(url, tmp_path):
    bodies = ["small", "x" * 5000]
    with mqlite.open(url) as mq:
        mq.create_topic("orders", retain="7d")
        mq.subscribe("orders", "billing")
        mq.publish_batch("orders", bodies)
    copy_database(url, str(tmp_path / "copy.db"), lambda *_: None)
    with mqlite.open(tmp_path / "copy.db") as mq:
        mq.subscribe("orders", "late", since="1h")
        assert [each.text for each in mq.peek("late")] == bodies
        assert mq.examine() == []


@WITH_OUTBOX
def test_a_paused_property_holds_what_an_outbox_enqueues(url):
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        mq.pause_property("tenant", "a")
        with outbox(url) as box:
            job = box.enqueue("q", subject="t", properties={"tenant": "a"})
        assert (job.state, mq.list_paused_properties()[0].held) == ("deferred", 1)
        assert mq.receive("q") == []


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


def test_doctor_advances_a_sequence_that_a_move_left_behind(url, capsys):
    fill(url)
    with mqlite.open(url) as mq:
        mq.receive("q")[0].complete()
    if url.startswith("postgresql"):
        rows(url, "ALTER TABLE mqlite_messages ALTER seq RESTART")
    else:
        rows(url, "DELETE FROM sqlite_sequence WHERE name = 'mqlite_messages'")
    with mqlite.open(url) as mq, pytest.raises(mqlite.Unavailable, match="doctor --repair"):
        mq.enqueue("q", "new")
    assert main(["doctor", "--db", url]) == 1
    assert "a sequence is behind" in capsys.readouterr().err
    assert main(["doctor", "--repair", "--db", url]) == 0
    with mqlite.open(url) as mq:
        seq_number = mq.enqueue("q", "new").seq_number
    # On a server, the repair is also the last step of a restore.
    assert seq_number > 10**15 if is_server_url(url) else seq_number == 4


@pytest.mark.parametrize("waits_for", ["child", "signal"])
def test_doctor_resumes_a_job_that_missed_its_wake_up(url, waits_for):
    app = mqlite.App(url)
    child = app.task(name="child")(lambda: 1)

    @app.task
    def parent():
        if waits_for == "child":
            return mqlite.current_task().gather("children", [child.job()])[0]
        return mqlite.current_task().wait_signal("go", timeout="9d")

    with mqlite.open(url, clock=mqlite.ManualClock()) as mq, testing.open_app(app, mq):
        job = parent.enqueue()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(waits, "SELECT_WITH_ENDED_WAIT", Sql.no_lock("SELECT 1 WHERE ? = ''"))
            testing.work(app)
            job.signal("go", 1)
        [problem] = mq.examine()
        assert job.id in problem
        mq.repair()
        assert (job.status().state, mq.examine(), job.result()) == ("queued", [], 1)
