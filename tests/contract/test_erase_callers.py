"""An erasure spares the handler that calls it, and waits for the other handlers."""

import pytest

import mqlite
from mqlite import testing
from mqlite.receiver.dispatcher import heartbeats
from mqlite.requests import bulk
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import WorkerReport
from support.patience import PATIENCE_S, eventually

ACME = {"tenant": "acme"}


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(heartbeats, "_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(heartbeats, "HEARTBEAT_INTERVAL_MS", 30)
    monkeypatch.setattr(bulk, "_STOP_POLL_S", 0.01)


@pytest.fixture
def memory():
    with testing.open_memory() as mq:
        yield mq


@pytest.mark.parametrize("tenant", ["acme", None])
def test_the_calling_job_and_its_parents_go_on(memory, tenant):
    app = mqlite.App(memory, retries=0, inherit_properties=["tenant"])
    export = app.task(lambda: None, name="export")

    @app.task(name="close")
    def close(depth: int) -> list[str]:
        task = mqlite.current_task()
        if depth == 2:
            task.gather("export", [export.using(id="export").job()])
        if depth:
            return task.gather("child", [close.using(id=f"close{depth - 1}").job(depth - 1)])[0]
        export.using(properties=ACME).enqueue()
        result = memory.erase(properties=ACME)
        assert result.count == 1
        return sorted(result.left)

    close.using(id="close2", properties={"tenant": tenant}).enqueue(2)
    testing.work(memory, app._build_workers())
    left = memory.get_job("close2").result
    assert [each.split("'")[1] for each in left] == (
        ["close0", "close1", "close2", "export"] if tenant else []
    )
    assert all("a retry cannot" in each for each in left[:3])
    assert memory.erase(properties=ACME).count == len(left)


@pytest.mark.parametrize("kind", ["enqueue", "send"])
def test_two_handlers_that_erase_do_not_stop_each_other(mq, kind):
    mq.create_queue("q")
    for _ in range(3):
        getattr(mq, kind)("q", properties=ACME)
    first, second = mq.receive("q", max_messages=2)

    def erase_as(message):
        caller = bulk.CallingDelivery(
            queue="q", seq_number=message.seq_number, lock_token=message.lock_token
        )
        step = bulk.BulkStep(action="delete", erase=True, properties=ACME, callers=[caller])
        while cursor := mq.do(step).cursor:
            step.cursor = cursor

    erase_as(first)
    erase_as(second)  # This handler has not noticed yet that its message is erased.
    assert [each.seq_number for each in mq.peek("q")] == [first.seq_number]
    first.abandon()
    erase_as(second)
    assert not mq.peek("q")


def test_another_child_of_the_parent_is_erased(memory):
    app, results = mqlite.App(memory, inherit_properties=["tenant"]), []
    wait = app.task(lambda: mqlite.current_task().wait_signal("go"), name="wait")
    close = app.task(lambda: results.append(memory.erase(properties=ACME)), name="close")

    @app.task(name="parent")
    def parent() -> None:
        with pytest.raises(mqlite.MqliteError, match="deleted"):
            mqlite.current_task().gather("both", [wait.job(), close.job()])

    parent.using(properties=ACME).enqueue()
    testing.work(memory, app._build_workers())
    assert [(each.count, len(each.left)) for each in results] == [(1, 2)]
    assert [each.state for each in memory.list_jobs()] == ["completed"] * 2


@pytest.mark.costly
@pytest.mark.parametrize("is_settled", [False, True])
def test_a_delivery_erases_its_other_copies_and_does_not_wait_for_itself(
    tmp_path, memory, is_settled
):
    workers, results = mqlite.Workers(), []

    @workers.subscriber("accounts", "closing")
    def close(message):
        eventually(lambda: any(each.running for each in mq.list_workers()))
        if is_settled:
            message.complete()
        results.extend([mq.erase(properties=ACME), memory.erase(properties=ACME)])

    with (
        mqlite.open(tmp_path / "mq.db") as own,
        own.serving(tokens="off") as url,
        mqlite.connect(url) as mq,
    ):
        for each in mq, memory:
            workers.prepare(each)
            each.subscribe("accounts", "mail")
            each.publish("accounts", properties=ACME)
        memory.receive("closing")
        with workers.background(mq):
            eventually(lambda: results)
    here, elsewhere = results
    assert here.counts == {"mail": {"messages": 1}}
    assert ["'closing' calls" in each for each in here.left] == ([] if is_settled else [True])
    assert (elsewhere.count, elsewhere.left) == (2, ())


@pytest.mark.costly
def test_a_batch_that_is_being_collected_is_named_or_awaited(tmp_path, monkeypatch):
    workers, batches = mqlite.Workers(), []

    @workers.subscriber("readings", "usage", batch=2, batch_wait="4m", lock_duration="5m")
    def store(messages: list[mqlite.Delivery]) -> None:
        batches.append(len(messages))

    def fill_batch(totals):
        if totals.stopping_messages:
            mq.publish("readings")

    with mqlite.open(tmp_path / "mq.db") as mq, workers.background(mq):
        workers.prepare(mq)
        mq.publish("readings", properties=ACME)
        eventually(lambda: any(each.held for each in mq.list_workers()))
        assert not mq.list_workers()[0].running
        monkeypatch.setattr(bulk, "_MAX_STOP_WAIT_S", 0.05)
        assert "still has these erased messages: 1" in mq.erase(properties=ACME).left[-1]
        monkeypatch.setattr(bulk, "_MAX_STOP_WAIT_S", PATIENCE_S)
        assert not mq.erase(properties=ACME, progress=fill_batch).left
        assert batches


def test_a_worker_is_listed_before_it_receives(memory):
    workers, listed = mqlite.Workers(), []

    @workers.subscriber("readings", "usage")
    def store(message):
        listed.append(len(memory.list_workers()))

    workers.prepare(memory)
    memory.publish("readings")
    with workers.background(memory):
        eventually(lambda: listed)
    assert listed == [1]


def test_a_prefetched_job_is_named(mq, monkeypatch):
    monkeypatch.setattr(bulk, "_MAX_STOP_WAIT_S", 0.01)
    mq.create_queue("q")
    mq.enqueue("q", properties=ACME)
    [message] = mq.receive("q")
    mq.do(Heartbeat(worker=WorkerReport(id="w", held={"q": [message.seq_number]})))
    assert "worker 'w' still has" in mq.erase(properties=ACME).left[-1]
