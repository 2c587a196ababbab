"""An operation is a plain function, and lets the store's errors, restarts and interrupts pass."""

import ast
import asyncio
import traceback
from contextlib import suppress
from functools import partial
from itertools import count, product
from pathlib import Path

import pytest
from msgspec.structs import replace

import mqlite
from mqlite.engine.content import INSERT_PAYLOADS_PREFIX
from mqlite.engine.jobs import cancel_call_enqueueing
from mqlite.engine.messages import delivery_status, receive, send, settle, settle_batch
from mqlite.engine.operations import Insert, Operation, Statement
from mqlite.engine.schedules import runs
from mqlite.engine.state import stored_values
from mqlite.engine.statements import Sql
from mqlite.stores.driver import Driver
from support.databases import url  # noqa: F401
from support.watching import watched

PACKAGE = Path(mqlite.__file__).parent
MAY_BE_CAUGHT = {"GroupRequired", "LockLost", "NotFound", "ReadAgain"}
"""The errors that an operation may catch around a call of its `Tx`, because no store raises them."""
ASSIGNMENTS = ast.Assign | ast.AnnAssign | ast.NamedExpr


def names_in(*nodes):
    return {each.id for node in nodes for each in ast.walk(node) if isinstance(each, ast.Name)}


def find_ways_to_the_store(function):
    """Returns the local names through which the function can reach a `Tx`: the `Tx` itself, closures
    and generators that have it, and callbacks, which may have it."""
    found = {"tx"} | {
        each.arg
        for each in ast.walk(function.args)
        if isinstance(each, ast.arg) and "Callable" in ast.unparse(each)
    }
    for node in ast.walk(function):
        if isinstance(node, ast.FunctionDef) and "tx" in names_in(node):
            found.add(node.name)
        elif isinstance(node, ASSIGNMENTS) and node.value and may_keep_tx(node.value):
            found |= names_in(*getattr(node, "targets", None) or [node.target])
    return found


def may_keep_tx(value):
    """Whether an expression's value may use the `Tx` later."""
    if isinstance(value, ast.Call):
        is_lazy = ast.unparse(value.func) in ("partial", "map", "starmap", "filter")
    else:
        is_lazy = isinstance(value, ast.Lambda | ast.GeneratorExp | ast.Name | ast.Attribute)
    return is_lazy and "tx" in names_in(value)


def find_faults(source):
    """Yields the line and kind of each construct that could hide what a `Tx` raises."""
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, ast.AnnAssign) and "Tx" in ast.unparse(function.annotation).split():
            yield function.lineno, "a stored Tx"
        if not isinstance(function, ast.FunctionDef):
            continue
        parameters = [each for each in ast.walk(function.args) if isinstance(each, ast.arg)]
        names = [each.arg for each in parameters if ast.unparse(each).endswith(": Tx")]
        if not names:
            continue
        if names != ["tx"]:
            yield function.lineno, "a Tx with another name"
        ways = find_ways_to_the_store(function)
        for node in ast.walk(function):
            if isinstance(node, ast.Yield | ast.YieldFrom):
                yield node.lineno, "a generator"
            elif isinstance(node, ast.Call) and ast.unparse(node).endswith(".run()"):
                yield node.lineno, "a plan, which would not run"
            elif isinstance(node, ast.Assign) and ast.unparse(node.value) == "tx":
                yield node.lineno, "a stored Tx"
            elif isinstance(node, ast.Try | ast.TryStar):
                if node.finalbody and ways & names_in(node):
                    yield node.lineno, "finally"
                is_narrow = all(each.type and may_be_caught(each.type) for each in node.handlers)
                if ways & names_in(*node.body) and not is_narrow:
                    yield node.lineno, "except"
            elif isinstance(node, ast.With) and ways & names_in(node):
                for manager in (each.context_expr for each in node.items):
                    is_suppress = ast.unparse(manager).startswith("suppress(")
                    if not (is_suppress and may_be_caught(*manager.args)):
                        yield node.lineno, "with"


def may_be_caught(*classes):
    return names_in(*classes) <= MAY_BE_CAUGHT


@pytest.mark.costly
def test_no_operation_can_hide_what_the_store_raises():
    sources = {path: path.read_text("utf-8") for path in PACKAGE.rglob("*.py")}
    with_tx = {path: source for path, source in sources.items() if ": Tx" in source}
    assert len(with_tx) > 150
    assert [(path, *each) for path in with_tx for each in find_faults(with_tx[path])] == []


def test_no_store_raises_an_error_that_an_operation_may_catch():
    for path in (PACKAGE / "stores").rglob("*.py"):
        source = path.read_text("utf-8")
        raising = [each for name in MAY_BE_CAUGHT for each in (f"raise {name}", f"{name}(")]
        assert [each for each in raising if each in source] == [], path


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("try: tx.query(A)\nexcept InvalidArgument: pass", ["except"]),
        ("try: helper(tx)\nexcept (NotFound, MqliteError): pass", ["except"]),
        ("try: helper(tx)\nexcept: pass", ["except"]),
        ("try: callback()\nexcept Exception: pass", ["except"]),
        ("read = lambda: tx.now()\ntry: read()\nexcept Exception: pass", ["except"]),
        ("def read(): tx.now()\ntry: read()\nexcept Exception: pass", ["except"]),
        ("rows = (tx.do(each) for each in A)\ntry: [*rows]\nexcept OSError: pass", ["except"]),
        ("try: parse()\nfinally: tx.query(A)", ["finally"]),
        ("with suppress(Unavailable): tx.query(A)", ["with"]),
        ("with cleaning_up(tx): parse()", ["with"]),
        ("self.transaction = tx", ["a stored Tx"]),
        ("self.transaction: Tx = tx", ["a stored Tx"]),
        ("try: parse()\nexcept ValueError: tx.query(A)\nfinally: return 1", ["finally"]),
        ("try: tx.query(A)\nexcept* Exception: pass", ["except"]),
        ("query = tx.query\ntry: query(A)\nexcept Exception: pass", ["except"]),
        ("rows = starmap(tx.query, A)\ntry: [*rows]\nexcept Exception: pass", ["except"]),
        ("cancel(A).run()", ["a plan, which would not run"]),
        ("yield tx.now()", ["a generator"]),
        ("try: helper(tx)\nexcept (NotFound, LockLost): pass", []),
        ("rows = tx.query(A)\ntry: parse(rows)\nexcept ValueError: tx.query(B)", []),
        ("with suppress(NotFound): helper(tx)", []),
    ],
)
def test_each_way_of_hiding_an_error_is_recognized(body, expected):
    source = "def function(tx: Tx, callback: Callable):\n " + body.replace("\n", "\n ")
    assert [kind for _, kind in find_faults(source)] == expected


@pytest.fixture
def mq(tmp_path):
    with mqlite.open(tmp_path / "mq.db", clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        yield mq


def fail_a_run(mq):
    schedule = mq.create_schedule("nightly", queue="q", cron="0 0 * * *")
    return runs.record_failed_run(schedule.id, schedule.next_run_at_ms, "refused")


def enqueue_a_cleanup(mq):
    mq.create_queue("cleanups")
    flow = mqlite.chain(mqlite.job("q", id="a"), on_cancel=mqlite.job("cleanups"))
    mq.enqueue_batch(flow)
    mq.cancel_job("a")
    mq.update_queue("cleanups", max_delivery_count=3)  # The queue is no longer cached.
    [(key,)] = mq.core.store.run(
        Operation("read", lambda tx: tx.query(cancel_call_enqueueing.SELECT_ANY))
    )
    return cancel_call_enqueueing.enqueue_cancel_call(key)


@pytest.mark.parametrize("prepare", [fail_a_run, enqueue_a_cleanup])
def test_a_stores_invalid_argument_is_not_taken_for_the_engines(mq, prepare):
    """PostgreSQL and libSQL raise this error for a value that they cannot store."""
    operation = prepare(mq)

    def fail_at(number, calls, statements):
        if next(calls) == number:
            raise mqlite.InvalidArgument("from the store")

    for number in count():
        calls = count()
        with suppress(mqlite.InvalidArgument):
            mq.core.store.run(watched(operation, partial(fail_at, number, calls)))
            break
    # The operation has only succeeded once it had no further call that could fail.
    assert next(calls) == number > 2


def test_a_traceback_shows_the_engine(mq, monkeypatch):
    def fail(*_):
        raise ZeroDivisionError

    monkeypatch.setattr(Driver, "emit", fail)
    with pytest.raises(ZeroDivisionError) as raised:
        mq.send("q", "x")
    assert "_send" in [frame.name for frame in traceback.extract_tb(raised.tb)]


def test_an_interrupted_operation_leaves_no_fixed_time_behind(mq):
    def interrupt_before_the_cleanup(tx):
        inner = Operation("inner", lambda tx: vars(tx).copy())
        vars(tx).update(inner.run_in(tx, now=1))
        raise mqlite.Canceled("interrupted")

    with pytest.raises(mqlite.Canceled):
        mq.core.store.run(Operation("interrupted", interrupt_before_the_cleanup))
    assert mq.core.store.run(Operation("time", lambda tx: tx.now())) == mq.core.clock.now()


def test_a_stop_iteration_reaches_an_async_caller(mq):
    async def run():
        await mq.core.store.run_async(Operation("faulty", lambda tx: next(iter(()))))

    with pytest.raises(RuntimeError, match="faulty raised StopIteration"):
        asyncio.run(run())


def delete_before_its_lookup(monkeypatch, name):
    """On PostgreSQL, another transaction can delete a queue between a listing and a lookup."""
    get_queue = Driver.get_queue

    def get_unless_deleted(tx, queue_id):
        return queue if (queue := get_queue(tx, queue_id)).name != name else None

    monkeypatch.setattr(Driver, "get_queue", get_unless_deleted)


def test_an_erasure_keeps_a_key_although_a_subscription_is_deleted_meanwhile(mq, monkeypatch):
    mq.create_topic("t", retain="1d")
    for name in "ab":
        mq.subscribe("t", name, expr="subject == 'other'")
    mq.publish("t", "x", idempotency_key="k", properties={"tenant": "acme"})
    delete_before_its_lookup(monkeypatch, "a")
    assert mq.erase(properties={"tenant": "acme"}).left == ()
    assert mq.publish("t", "x", idempotency_key="k", properties={"tenant": "acme"}).duplicate


def test_a_cancel_skips_a_subscription_that_is_deleted_meanwhile(mq, monkeypatch):
    for name in "ab":
        mq.subscribe("t", name)
    mq.publish("t", "x")
    [message] = mq.peek("a")
    delete_before_its_lookup(monkeypatch, "a")
    statuses = mq.core.store.run(delivery_status.cancel_message("t", message.message_id, ""))
    assert [each.state == "canceled" for each in statuses] == [False, True]


WRITE = Sql.write("UPDATE mqlite_queues SET paused = 1 WHERE name = ? RETURNING id")
SILENT_WRITE = Sql.write("UPDATE mqlite_queues SET paused = 1 WHERE name = ?")
READ = Sql.no_lock("SELECT id FROM mqlite_queues WHERE name = ?")
PAYLOAD = Insert(INSERT_PAYLOADS_PREFIX, "(?, ?)", [(b"x", "")])
FINAL_WRITES = {
    "query": lambda tx: tx.query(WRITE, ("q",), final=True),
    "without returning": lambda tx: tx.query(SILENT_WRITE, ("q",), final=True),
    "do": lambda tx: tx.do(Statement(WRITE, ("q",)), final=True),
    "query_all": lambda tx: tx.query_all([Statement(WRITE, ("q",))], final=True),
    "write_many": lambda tx: tx.write_many(SILENT_WRITE, [("q",)], final=True),
    "insert": lambda tx: tx.insert(PAYLOAD, final=True),
}
LATER_WRITES = [*FINAL_WRITES.values(), lambda tx: tx.count_changes(SILENT_WRITE, ("q",))]


@pytest.fixture
def on_store(url):  # noqa: F811
    with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        yield mq


def run_parts(mq, *parts):
    return mq.core.store.run(Operation("outer", lambda tx: [part(tx) for part in parts]))


def test_every_store_refuses_a_write_after_a_final_change(on_store):
    for final, later in product(FINAL_WRITES.values(), LATER_WRITES):
        with pytest.raises(RuntimeError, match="writes after its final statement"):
            run_parts(on_store, final, later)


def test_an_operation_may_continue_after_other_final_statements(on_store):
    write = FINAL_WRITES["query"]
    for first in (
        lambda tx: tx.query(WRITE, ("missing",), final=True),
        lambda tx: tx.query(READ, ("q",), final=True),
        lambda tx: tx.write_many(SILENT_WRITE, [], final=True),
        Operation("inner", write).run_in,
    ):
        assert run_parts(on_store, first, write)[1]
    assert run_parts(on_store, write, lambda tx: tx.query(READ, ("q",)))[1]


def test_an_inner_operation_cannot_allow_partial_commits_for_its_caller(on_store):
    allow, write = Operation("inner", lambda tx: tx.allow_partial_commits()), FINAL_WRITES["query"]
    assert all(run_parts(on_store, allow.finish_in, write, write)[1:])
    with pytest.raises(RuntimeError, match="writes after its final statement"):
        run_parts(on_store, allow.run_in, write, write)


def test_an_inner_operation_never_commits(on_store):
    def fail(tx):
        raise mqlite.NotFound("after the inner operation")

    mq = on_store
    mq.send_batch("q", ["leased", "leased", "ready"])
    first, second = [(m.seq_number, m.lock_token) for m in mq.receive("q", max_messages=2)]
    before = mq.peek("q")
    for inner in (
        send.send("q", [mqlite.message("new")], max_bytes=None),
        send.send("q", [mqlite.message("large" * 1000)], max_bytes=None),
        receive.claim("q", 1),
        settle.complete("q", *first),
        settle_batch.complete_batch("q", [first, second]),
        stored_values.set_value("key", b"x", 0, None, 100),
    ):
        # The flags of a send or claim let the store try it without a transaction.
        outer = replace(inner, body=lambda tx, inner=inner: fail(inner.run_in(tx)), merge_spec=None)
        with pytest.raises(mqlite.NotFound, match="after the inner"):
            mq.core.store.run(outer)
        assert mq.peek("q") == before, inner
    assert mq.core.store.run(stored_values.get_values(["key"], {})) == []
