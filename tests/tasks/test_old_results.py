"""A job with a checkpoint reads its older results only when its task asks for them."""

import asyncio
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import msgspec
import pytest

import mqlite
from mqlite import current_task, testing
from mqlite.requests.resumable import ListSteps, ReadHistory
from mqlite.tasks.steps.lease_retries import AsyncRetryingRunner
from support import libsql, postgres
from support.patience import PATIENCE_S, start
from tasks.test_step_errors import run, throw

RESULT_BYTES = 50_000
RECENT_BYTES = 512 * 1024


def result(name):
    return f"{name:{RESULT_BYTES}}"


def store_newer_results(count=12):
    """Makes all earlier results old, and skips its own steps in later runs."""
    task = current_task()
    for turn in range(task.restore("turn", 0), count):
        task.step(f"poll {turn}", result, turn)
        task.checkpoint("turn", turn + 1)


@pytest.fixture
def reads(monkeypatch):
    """Records the size of each response to a task's reads. `before` sees each later read."""
    reads = SimpleNamespace(sizes=[], before=lambda: None)

    def watch(do):
        def watched(mq, request):
            is_in_task = isinstance(request, ReadHistory) or (
                isinstance(request, ListSteps) and request.limit != 1 and not request.name
            )
            if is_in_task and isinstance(request, ListSteps):
                reads.before()
            response = do(mq, request)
            if is_in_task:
                reads.sizes.append(len(msgspec.json.encode(response)))
            return response

        return watched

    for handle in mqlite.Embedded, mqlite.Client:
        monkeypatch.setattr(handle, "do", watch(handle.do))
    return reads


@pytest.fixture
def slow_reads(monkeypatch):
    """Delays each later read of an async task."""
    do, reads = AsyncRetryingRunner.do, SimpleNamespace(delay_s=0.05, count=0)

    async def delayed(runner, request):
        if isinstance(request, ListSteps):
            reads.count += 1
            await asyncio.sleep(reads.delay_s)
        return await do(runner, request)

    monkeypatch.setattr(AsyncRetryingRunner, "do", delayed)
    return reads


@pytest.mark.slow
@pytest.mark.parametrize(
    "store", ["file", "http", "postgres", pytest.param("libsql", marks=pytest.mark.libsql)]
)
@pytest.mark.parametrize("is_async", [False, True])
def test_a_worker_gets_every_kind_of_old_record(store, is_async, tmp_path):
    calls = []

    def call(name):
        calls.append(name)
        return throw(KeyError(name)) if name == "fails" else result(name)

    def flow():
        task = current_task()
        task.checkpoint("old", task.restore("old", result("old")))
        with suppress(KeyError):
            task.step("fails", call, "fails")
        with suppress(TimeoutError):
            task.wait_signal("never", timeout=0)
        signal, empty = task.wait_signal("go"), task.step("empty", lambda: calls.append("empty"))
        results = [task.step(name, call, name) for name in "abcdefghijklm"]
        store_newer_results()
        task.sleep("pause", 0.01)
        return [signal, empty, *map(str.strip, [task.restore("old"), *results])]

    async def async_flow():
        task = current_task()
        results = await asyncio.gather(*(task.astep(name, call, name) for name in "nopq"))
        return [*await asyncio.to_thread(flow), *map(str.strip, results)]

    with ExitStack() as stack:
        url = postgres.fresh_schema() if store == "postgres" else str(tmp_path / "q.db")
        if store == "libsql":
            url = stack.enter_context(libsql.contract_server(tmp_path / "q.db"))
        elif store == "http":
            url = stack.enter_context(stack.enter_context(mqlite.open(url)).serving(tokens="off"))
        app = mqlite.App(url if store == "http" else lambda: mqlite.open(url))
        stack.callback(app.close)
        job = app.task(name="flow", retries=0)(async_flow if is_async else flow).enqueue()
        job.signal("go", "yes")
        worker = start(app.run, handle_signals=False)
        stack.callback(worker.result, PATIENCE_S)
        stack.callback(app.stop)
        names = "abcdefghijklm" + "nopq" * is_async
        assert job.result(PATIENCE_S) == ["yes", None, "old", *names]
        assert not job.status().warning
    assert sorted(calls) == sorted([*names, "empty", "fails"])


def test_a_loop_reads_its_setup_and_its_newest_results(app, reads):
    def flow():
        reads.sizes.clear()
        setup = current_task().step("setup", str, "ready")
        store_newer_results(100)
        current_task().sleep("pause", 1)
        return setup

    assert run(app, flow) == "ready"
    assert len(reads.sizes) == 2
    assert sum(reads.sizes) < 2 * RECENT_BYTES


@pytest.mark.parametrize(
    ("has_checkpoint", "count", "order", "requests"),
    [(False, 100, 1, 3), (True, 10, 1, 1), (True, 100, 1, 6), (True, 100, -1, 7)],
)
def test_a_task_that_needs_all_results_reads_them_in_pages(
    app, reads, has_checkpoint, count, order, requests
):
    orders = [order, 1]

    def flow():
        reads.sizes.clear()
        task, turns = current_task(), range(count)[:: orders.pop()]
        results = {turn: int(task.step(f"poll {turn}", result, turn)) for turn in turns}
        if has_checkpoint:
            task.checkpoint("seen", True)
        task.sleep("pause", 1)
        return [results[turn] for turn in range(count)]

    assert run(app, flow) == [*range(count)]
    assert len(reads.sizes) == requests
    assert sum(reads.sizes) < 1.5 * count * RESULT_BYTES


@pytest.mark.slow
def test_results_are_omitted_on_every_page_of_names(app, reads):
    def flow():
        task = current_task()
        task.restore("seen")
        sizes.append(reads.sizes[:])
        results = [int(task.step(str(turn), format, turn, "2000")) for turn in range(2100)]
        task.checkpoint("seen", True)
        reads.sizes.clear()
        task.sleep("pause", 1)
        return results

    sizes = []
    assert run(app, flow) == [*range(2100)]
    assert len(sizes[-1]) == 3
    assert sum(sizes[-1]) < 2 * RECENT_BYTES


@pytest.mark.parametrize("failure", ["outage", "refusal", "transaction"])
def test_a_failed_read_starts_no_fallback_and_uses_no_attempt(app, reads, failure):
    fallbacks, outages = [], [1]

    def fail():
        if failure == "refusal":
            raise mqlite.PermissionDenied("no")
        if failure == "outage" and outages:
            testing.later(app, 20)
            if current_task().message.lost:
                outages.clear()
            raise mqlite.Unavailable("down", reason="unreachable")

    def flow():
        task = current_task()
        task.restore("turn")
        try:
            with ExitStack() as stack:
                on = stack.enter_context(app.mq.transaction()) if failure == "transaction" else None
                charge = task.using(on=on).step("charge", str, "paid")
        except Exception as error:
            fallbacks.append(error)
        store_newer_results()
        task.sleep("pause", 1)
        return charge

    reads.before = fail
    job = app.task(name="flow", retries=int(failure == "outage"))(flow).enqueue()
    assert (job.result(), fallbacks) == ("paid", [])
    assert ("'charge' could not be read" in job.status().warning) == (failure != "outage")


def test_concurrent_steps_end_in_their_stored_order_despite_a_slow_read(app, slow_reads):
    orders = []

    async def flow():
        task, order, ended = current_task(), [], [asyncio.Event() for _ in range(31)]
        orders.append(order)
        ended[0].set()

        async def work(number):
            await ended[number].wait()
            return throw(KeyError()) if number == 29 else result(number)

        async def branch(number):
            with suppress(KeyError):
                await task.astep(f"part {number}", work, number)
            order.append(number)
            ended[number + 1].set()

        await asyncio.gather(*map(branch, reversed(range(30))))
        await task.acheckpoint("done", True)
        await task.asleep("pause", 1)

    run(app, flow)
    assert orders == [[*range(30)]] * 2
    assert slow_reads.count == 3


@pytest.mark.parametrize("loser", ["canceled", "new"])
def test_an_old_result_wins_its_race_again(app, slow_reads, monkeypatch, loser):
    monkeypatch.setattr("mqlite.tasks.steps.step_runner._CANCELLATION_MARGIN_S", 0.1)
    slow_reads.delay_s, winners, calls = 0.5, [], []

    async def slow():
        calls.append("slow")
        await asyncio.sleep(0.05 if winners else PATIENCE_S)

    async def flow():
        task = current_task()
        name = "slow" if loser == "canceled" else f"slow {len(winners)}"
        racers = [task.astep(name, slow), task.astep("fast", str, "fast")]
        done, pending = await asyncio.wait(
            map(asyncio.ensure_future, racers), return_when=asyncio.FIRST_COMPLETED
        )
        winners.extend(each.result() for each in done)
        for each in pending:
            each.cancel()
        await asyncio.gather(*pending, return_exceptions=True)
        await asyncio.to_thread(store_newer_results)
        await task.asleep("pause", 1)

    run(app, flow)
    assert (winners, slow_reads.count) == (["fast", "fast"], 1)
    assert len(calls) == (1 if loser == "canceled" else 2)


def test_a_timeout_around_old_steps_does_not_expire_because_of_their_read(app, slow_reads):
    slow_reads.delay_s = PATIENCE_S

    async def flow():
        task = current_task()
        is_replay = await task.arestore("turn")
        try:
            async with asyncio.timeout(0.2 if is_replay else None):
                results = await asyncio.gather(*(task.astep(name, str, name) for name in "ab"))
        except TimeoutError:
            return "fallback"
        await asyncio.to_thread(store_newer_results)
        await task.asleep("pause", 1)
        return results

    assert (run(app, flow), slow_reads.count) == (["a", "b"], 1)
