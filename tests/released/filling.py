"""Fills a database with every state, and reads all of it back.

tools/record_release.py runs this under a released version, so it uses public interfaces only and
leaves out what that version lacks.
"""

from __future__ import annotations

import asyncio
import hashlib
from contextlib import closing
from datetime import date
from decimal import Decimal
from enum import Enum
from importlib.util import find_spec
from typing import Any
from unittest.mock import patch

import mqlite
from mqlite import testing

WRITTEN_AT = 1_800_000_000_000
LONG_ID = "long-" * 60
SETTLEMENTS = {
    "complete": {},
    "abandon": {"delay": "1h"},
    "defer": {},
    "reject": {"reason": "größe", "description": "two\nlines"},
}
_KEEP = {"lock_duration": "5m", "keep_leases": True}


def fill(mq: Any) -> dict[str, Any]:
    """Returns what the programs that wrote it would remember: leases, numbers and tokens."""
    notes = _messages(mq) | _order(mq) | _topics(mq) | _keys(mq)
    if hasattr(mq, "enqueue"):
        notes |= jobs(mq)
    if hasattr(mq, "create_schedule"):
        schedules(mq)
    if hasattr(mqlite, "App"):
        notes |= tasks(mq)
    if hasattr(mq, "list_steps"):
        notes |= flows(mq)
    if hasattr(mq, "pause_task"):
        notes |= controls(mq)
    if "on_cancel" in getattr(getattr(mqlite, "OutJob", None), "__struct_fields__", ()):
        notes |= tenants(mq)
    if hasattr(mq, "replay"):
        notes |= subscribers(mq) | reruns(mq)
    if hasattr(mq, "preview_rerun"):
        notes |= kept_workflow(mq) | erasure(mq) | canceled_replay(mq)
    if hasattr(getattr(mqlite, "Limit", None), "quota"):
        notes |= quotas(mq) | canceled_workflow(mq)
    if hasattr(mq, "broadcast"):
        notes |= broadcasts(mq) | reported_costs(mq)
    if find_spec("mqlite.integrations") and find_spec("mqlite.integrations.channels"):  # 0.10
        notes |= month_ends(mq)
    if hasattr(mqlite, "InvalidResult"):
        notes |= typed_values(mq) | periodic_failure(mq) | declarations(mq)
    if hasattr(mqlite, "TooManySubscriptions"):
        notes |= lifetimes(mq) | kept_mismatch(mq) | ordered_jobs(mq) | deploys(mq)
    if hasattr(mq, "update_message"):
        notes |= long_workflows(mq) | repairs(mq)
    with mq.transaction() as tx:
        tx.send("orders", "from a transaction")
    mq.create_queue("deleted")
    notes["last"] = mq.send("deleted", "gone")
    mq.receive("deleted", mode="receive_and_delete")
    mq.delete_queue("deleted")
    return notes


def contents(mq: Any) -> Any:
    """Everything that can be read without changing it, as JSON values."""
    queues = {queue.name: queue for queue in mq.list_queues()}
    messages = {name: list(mq.peek(name, max_messages=1000)) for name in queues}
    found = {
        "queues": queues,
        "stats": {name: mq.stats(name) for name in queues},
        "messages": messages,
        "subscriptions": mq.list_subscriptions(),
        "keys": mq.list_keys().keys,
    }
    if hasattr(mq, "failures"):
        found["failures"] = [mq.failures("orders", each.seq_number) for each in messages["orders"]]
    if hasattr(mq, "list_topics"):
        found["topics"] = mq.list_topics()
    if hasattr(mq, "list_jobs"):
        found["jobs"] = {job.id: job for job in mq.list_jobs()}
    if hasattr(mq, "list_schedules"):
        found["schedules"] = {each.name: each for each in mq.list_schedules()}
        found["runs"] = {name: mq.schedule_runs(name) for name in found["schedules"]}
    if hasattr(mq, "attempts"):
        found["attempts"] = {id_: mq.attempts(id_) for id_ in found["jobs"]}
        found["failure groups"] = mq.failure_groups()
        found["values"] = mq.get_values(["checkpoint"])
        found["items"] = mq.list_items("checkpoint")
    if hasattr(mq, "list_steps"):
        found["steps"] = {id_: mq.list_steps(id_) for id_ in found["jobs"]}
    if hasattr(mq, "pause_task"):
        found["paused tasks"] = mq.list_paused_tasks()
        found["limits"] = mq.list_limits()
    if hasattr(mq, "replay"):
        found["paused properties"] = mq.list_paused_properties()
        finished = [job.id for job in found["jobs"].values() if job.finished]
        found["events"] = {id_: list(mq.job_events(id_)) for id_ in finished}
    return _plain(found)


def _plain(value: Any) -> Any:
    if hasattr(value, "__struct_fields__"):
        value = {name: getattr(value, name) for name in value.__struct_fields__}
    if isinstance(value, dict):
        return {key: _plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(each) for each in value]
    if isinstance(value, bytes):
        return hashlib.sha256(value).hexdigest()[:16]
    return bytes(value).decode() if type(value).__name__ == "Raw" else value


def _locked(mq: Any, queue: str, body: str, **fields: Any) -> Any:
    mq.send(queue, body, **fields)
    [message] = mq.receive(queue)
    assert message.text == body
    return message


def _messages(mq: Any) -> dict[str, Any]:
    mq.create_queue("orders", dedup_window="1d", default_ttl="30d", dlq_max_count=50, **_KEEP)
    retries = {"retry_initial_delay": "1h", "retry_max_delay": "4h", "max_counts": "failures"}
    mq.create_queue("retained", retain_completed="7d", **retries, **_KEEP)
    settled = []
    for queue in ("orders", "retained"):
        for how, arguments in SETTLEMENTS.items():
            lease = _locked(mq, queue, how).lease
            getattr(mq, how)(queue, *lease, **arguments)
            settled.append([how, queue, *lease])
    lease = _locked(mq, "orders", "locked").lease
    attempts = []
    for attempt, mode in (
        ("one", "peek_lock"),
        ("two", "receive_and_delete"),
        (LONG_ID, "peek_lock"),
    ):
        mq.send("orders", attempt)
        [message] = mq.receive("orders", attempt_id=attempt, mode=mode)
        attempts.append([attempt, mode, message.seq_number])
    sent = {
        id_: mq.send("orders", "once", message_id=id_) for id_ in ("order-1", "ü" * 200, LONG_ID)
    }
    mq.send("orders", "", at="1d")
    mq.send(
        "orders",
        bytes(range(256)) * 80,
        subject="注文",
        correlation_id="c-1",
        reply_to="replies",
        content_type="application/octet-stream",
        properties={"région": "'\"\\\n", "empty": ""},
        priority=-7,
        ttl="2d",
    )
    return {"settled": settled, "lease": lease, "attempts": attempts, "sent": sent}


def _order(mq: Any) -> dict[str, Any]:
    heads = {}
    for queue, mode, group in (
        ("groups", "group_fifo", "g"),
        ("long groups", "group_fifo", LONG_ID),
        ("strict", "strict_fifo", ""),
    ):
        mq.create_queue(queue, ordering_mode=mode, **_KEEP)
        heads[queue] = [group, *_locked(mq, queue, "first", group_id=group).lease]
        mq.send(queue, "second", group_id=group)
    mq.create_queue("paused")
    mq.send("paused", "waiting")
    mq.pause_queue("paused")
    return {"heads": heads}


def _topics(mq: Any) -> dict[str, Any]:
    mq.subscribe("events", "all")
    mq.subscribe("events", "large", expr="body_json.amount >= 100")
    mq.send_batch("events", ['{"amount": 5}', '{"amount": 100}'])
    if not hasattr(mq, "publish"):
        return {}
    mq.create_topic("news")
    for name in ("read", "unread"):
        mq.subscribe("news", name)
    published = mq.publish("news", "story", idempotency_key="story-1").message_id
    mq.receive("read")[0].complete()
    mq.pause_topic("news")
    return {"published": published}


def _keys(mq: Any) -> dict[str, Any]:
    tokens = {}
    for name in ("valid", "revoked"):
        created = mq.create_key(mqlite.generate_key_id(), name=name, permissions=["send"])
        tokens[name] = created.token.removeprefix("mqk_")  # or scanners take it for a real secret
    mq.revoke_key(created.key.id)
    return {"tokens": tokens}


def jobs(mq: Any) -> dict[str, Any]:
    """Each job is named after its state."""
    mq.create_queue("jobs", **_KEEP)

    def started(name: str, **options: Any) -> Any:
        mq.enqueue("jobs", name, id=name, **options)
        return mq.receive("jobs")[0]

    started("completed").complete(result={"total": 3})
    started("failed").reject("broken")
    started("deferred").defer()
    limit = mqlite.limit("tenant", concurrency=1)
    running = started("running", limit=limit)
    running.report_progress(0.25, "a quarter")
    mq.enqueue("jobs", "x", id="limited", limit=limit)
    mq.enqueue("jobs", "x", id="blocked", after=["running"])
    mq.enqueue("jobs", "x", id="scheduled", delay="1h")
    mq.enqueue("jobs", "x", id="queued", unique="only")
    mq.cancel_job(mq.enqueue("jobs", "x", id="canceled"), "not needed")
    return {"running": running.lease}


def declare(mq: Any) -> tuple[Any, Any, Any]:
    """An app and its two tasks."""
    app = mqlite.App(mq)

    @app.task(name="double", queue="tasks")
    def double(amount: Decimal, day: date) -> str:
        return f"{2 * amount} on {day}"

    @app.task(name="alert", queue="tasks")
    def alert() -> list[str]:
        return [job.error for job in mqlite.current_task().failed_jobs()]

    return app, double, alert


def tasks(mq: Any) -> dict[str, Any]:
    """A failed task, its failure handler and another task, both of which wait."""
    app, double, alert = declare(mq)
    arguments = Decimal("1.10"), date(2027, 1, 15)
    _, handler = app.enqueue_batch(mqlite.chain(double.job(*arguments), on_failure=alert.job()))
    report = mqlite.AttemptReport(worker="w", ran_ms=5, error_type="KeyError", traceback="a\nb")
    mq.reject("tasks", *mq.receive("tasks")[0].lease, "broken", attempt=report)
    mq.create_schedule("interval", queue="ticks", cron="@every 48h", body="interval")
    mq.set_value("checkpoint", b"\0\xff", ttl="30d")
    mq.append_item("checkpoint", b"first", id="1")
    return {"tasks": {"handler": handler.id, "waiting": double.enqueue(*arguments).id}}


def declare_flows(mq: Any, calls: list[str]) -> tuple[Any, Any, Any]:
    """An app, a task with every kind of step, and a task that fails while `calls` has "broken"."""
    app = mqlite.App(mq, queue="flows", retries=0)

    @app.task(name="part")
    def part(number: int) -> int:
        if number < 0 and "broken" in calls:
            raise ValueError("broken")
        return 2 * number

    @app.task(name="flow")
    def flow() -> list[Any]:
        task = mqlite.current_task()
        task.step("charge", calls.append, "charge")
        if task.restore("row") is None:
            task.checkpoint("row", len(calls))
        parts = task.gather("parts", [part.job(1), part.job(2)])
        approval = task.wait_signal("approved")
        task.sleep("pause", "1h")
        return [task.restore("row"), parts, approval]

    return app, flow, part


def flows(mq: Any) -> dict[str, Any]:
    """A job that waits for a signal, one that sleeps, and a failed chain with a canceled step."""
    app, flow, part = declare_flows(mq, ["broken"])
    with testing.open_app(app, mq):
        flow.using(id="signaled").enqueue().signal("approved", "early")
        testing.work(app)
        flow.using(id="unsignaled").enqueue()
        failed, canceled = app.enqueue_batch(mqlite.chain(part.job(-1), part.job(5)))
        testing.work(app)
    return {"flows": {"failed": failed.id, "canceled": canceled.id}}


def declare_fallback(mq: Any, calls: list[str]) -> tuple[Any, Any]:
    """An app, and a task that handles a step's error and then waits."""
    app = mqlite.App(mq, queue="controls", properties=lambda: {"tenant": "acme"})

    def decline() -> None:
        calls.append("decline")
        raise LookupError("declined")

    @app.task(name="fallback", limit=mqlite.limit("provider", concurrency=5))
    def fallback(amount: int) -> list[Any]:
        task = mqlite.current_task()
        try:
            task.step("charge", decline)
        except LookupError as error:
            return [amount, str(error), task.wait_signal("paid")]
        return []

    return app, fallback


def controls(mq: Any) -> dict[str, Any]:
    """A job with a stored error that an operator has updated, and whose task is paused."""
    app, fallback = declare_fallback(mq, [])
    with testing.open_app(app, mq):
        job = fallback.enqueue(1)
        testing.work(app)
        mq.update_job(job.id, kwargs={"amount": 2})
        mq.set_limit("provider", concurrency=1)
        mq.pause_task("fallback")
        job.signal("paid", "by transfer")
    return {"controls": job.id}


def tenants(mq: Any) -> dict[str, Any]:
    """Two tenants' jobs behind one limit, and a chain with a cleanup."""
    for queue in ("tenants", "cleanups"):
        mq.create_queue(queue)
    for body in ("a1", "a2", "a3", "a4", "b1"):
        limit = mqlite.limit("shared", concurrency=1, rate=100, share=body[0], count="starts")
        mq.enqueue("tenants", body, limit=limit)
    steps = mqlite.job("cleanups", id="to cancel"), mqlite.job("cleanups")
    mq.enqueue_batch(mqlite.chain(*steps, on_cancel=mqlite.job("cleanups", "refund")))
    return {"tenants": "to cancel"}


def declare_subscriber(handled: list[Any]) -> Any:
    """A subscriber that rejects the first event while `handled` has "broken"."""
    workers = mqlite.Workers()

    @workers.subscriber("payments", "ledger", block_on_dead_letter=True)
    def book(message: mqlite.Delivery) -> None:
        if message.json()["number"] == 1 and "broken" in handled:
            raise mqlite.Reject("broken")
        handled.append((message.json()["number"], message.replayed))

    return workers


def subscribers(mq: Any) -> dict[str, Any]:
    """A topic's history, a blocked group, an unhandled replay, and a key for named queues."""
    workers = declare_subscriber(["broken"])
    mq.create_topic("payments", retain="30d")
    workers.prepare(mq)
    # The last body is too large for a topic to copy it to each subscription.
    for number, group, note in ((1, "a", ""), (2, "a", ""), (3, "b", "x" * 2000)):
        mq.publish("payments", json={"number": number, "note": note}, group_id=group)
    testing.work(mq, workers)
    mq.subscribe("payments", "audit")
    mq.replay("audit", since="1d")
    key = mq.create_key(
        mqlite.generate_key_id(), name="auditor", permissions=["listen"], queues=["aud*"]
    )
    return {"subscribers": key.token.removeprefix("mqk_")}


def declare_report(mq: Any, calls: list[str]) -> tuple[Any, Any]:
    """An app, and a task that emits an event after each of its two steps."""
    app = mqlite.App(mq, queue="reports")

    @app.task(name="report")
    def report(title: str) -> str:
        task = mqlite.current_task()
        for step in ("collect", "render"):
            task.step(step, calls.append, step)
            task.emit(f"{title}: {step}", id=step)
        return title

    return app, report


def reruns(mq: Any) -> dict[str, Any]:
    """A completed job with events, and its rerun, which a paused property holds."""
    app, report = declare_report(mq, [])
    with testing.open_app(app, mq):
        job = report.using(properties={"region": "north"}).enqueue("draft")
        testing.work(app)
        mq.pause_property("region", "north")
        return {"reruns": [job.id, job.rerun("render", {"title": "final"}).id]}


def declare_contract(mq: Any) -> tuple[Any, Any, Any]:
    """An app, a task that keeps its workflow, and a strict task that deletes its caught error."""
    app = mqlite.App(mq, queue="contracts", retain="30d", strict_steps=True)

    @app.task(name="clause", retain="1h")
    def clause() -> None:
        mqlite.current_task().step("draft", mqlite.current_task().emit, "drafted")

    @app.task(name="contract", keep_workflow=True)
    def contract(text: str) -> list[Any]:
        mqlite.current_task().gather("clauses", [clause.job()])
        return [len(text), mqlite.current_task().wait_signal("signed")]

    @app.task(name="deposit", keep_arguments=False)
    def deposit() -> None:
        try:
            mqlite.current_task().step("card", int, "declined")
        except ValueError:
            mqlite.current_task().step("invoice", str)

    return app, contract, deposit


def kept_workflow(mq: Any) -> dict[str, Any]:
    """A canceled job with long arguments and a child's event, and a job whose error is deleted."""
    app, contract, deposit = declare_contract(mq)
    with testing.open_app(app, mq):
        kept, private = contract.enqueue("x" * 5000), deposit.enqueue()
        testing.work(app)
        kept.cancel()
    return {"kept_workflow": [kept.id, private.id]}


def erasure(mq: Any) -> dict[str, Any]:
    """An erased message whose key remains, and a leased batch of one FIFO group."""
    mq.create_topic("visits", retain="30d")
    mq.subscribe("visits", "counter")
    mq.create_queue("counter", kind="subscription", **_KEEP)
    for key in ("a1", "b1", "b2"):
        mq.publish("visits", key, group_id=key[0], idempotency_key=key)
    mq.erase(queue="visits", group_id="a")
    from mqlite.requests.receiving import Receive  # Only a worker asks for such a batch.

    batch = mq.do(Receive(queue="counter", max_messages=2, max_per_group=2)).messages
    return {"erasure": [[each.seq_number, each.lock_token] for each in batch]}


def canceled_replay(mq: Any) -> dict[str, Any]:
    """A replay with deduplication, whose cancel has removed one of its two copies."""
    from mqlite.requests.replays import CancelReplay, Replay

    mq.create_topic("clicks", retain="30d")
    mq.subscribe("clicks", "funnel")
    mq.create_queue("funnel", kind="subscription", dedup_window="1h")
    for number in range(4):
        mq.send("clicks", str(number), message_id=f"click-{number}")
    # Small chunks leave both requests unfinished.
    with (
        patch("mqlite.engine.messages.replay_copying._CHUNK_ROWS", 2),
        patch("mqlite.engine.admin.replays._CHUNKS_PER_CALL", 2),
        patch.multiple("mqlite.engine.admin.replay_cancels", _CHUNK_ROWS=1, _CHUNKS_PER_CALL=1),
    ):
        mq.do(Replay(queue="funnel", since_ms=0))
        mq.do(CancelReplay(queue="funnel"))
    return {"canceled_replay": True}


def quotas(mq: Any) -> dict[str, Any]:
    """A lowered quota that is partly used, jobs that wait for it, and a schedule with a cost."""

    def limit(share: str) -> Any:
        return mqlite.limit("tokens", quota=500, cost=40, share=share, share_concurrency=1)

    mq.create_queue("pages")
    mq.set_limit("tokens", quota=100)
    ids = [mq.enqueue("pages", body, limit=limit(body[0])).id for body in ("a1", "b1", "b2", "a2")]
    mq.receive("pages")[0].complete()
    job = mqlite.job("pages", limit=limit("c"))
    mq.create_schedule("digest", cron="0 0 1 1 *", job=job)
    return {"quotas": ids}


def declare_book(mq: Any, calls: list[str]) -> tuple[Any, Any]:
    """An app, and a task that keeps its workflow and whose second child waits for a signal."""
    app = mqlite.App(mq, queue="books", retain="30d")

    @app.task(name="chapter")
    def chapter(title: str) -> str:
        mqlite.current_task().step("write", calls.append, title)
        return title if title == "first" else mqlite.current_task().wait_signal("title")

    @app.task(name="book", keep_workflow=True)
    def book() -> list[str]:
        children = [chapter.job("first"), chapter.using(id="last chapter").job("last")]
        return mqlite.current_task().gather("chapters", children)

    return app, book


def canceled_workflow(mq: Any) -> dict[str, Any]:
    """A canceled job that a retry can continue."""
    app, book = declare_book(mq, [])
    with testing.open_app(app, mq):
        job = book.enqueue()
        testing.work(app)
        job.cancel()
    return {"canceled_workflow": job.id}


def broadcasts(mq: Any) -> dict[str, Any]:
    """Values of two channels, and the position of a follower that has read only the first."""
    with closing(mq.follow("prices")) as loop:
        next(loop)
        mq.broadcast("prices", {"cents": 100})
        position = next(loop).position
    mq.broadcast("größen", "XL")
    mq.broadcast("prices", {"cents": 150})
    return {"broadcasts": position}


def declare_prompt(mq: Any) -> tuple[Any, Any]:
    """An app, and a task that reserves 60 of a quota of 100, and reports what it has used."""
    app = mqlite.App(mq, queue="prompts")

    @app.task(name="prompt", limit=mqlite.limit("model", quota=100, per="1h", cost=60))
    def prompt(used: int) -> None:
        mqlite.current_task().report_cost(used)

    return app, prompt


def reported_costs(mq: Any) -> dict[str, Any]:
    """Two jobs that fit their quota only because of a report, and a third that must wait."""
    app, prompt = declare_prompt(mq)
    with testing.open_app(app, mq):
        ids = [prompt.enqueue(used).id for used in (10, 75, 5)]
        testing.work(app)
    return {"reported_costs": ids}


def month_ends(mq: Any) -> dict[str, Any]:
    mq.create_queue("invoices")
    mq.create_schedule("month end", queue="invoices", cron="0 23 L * *", body="close the books")
    return {"month_ends": "invoices"}


def declare_prices(mq, calls):
    """An app, and a task without annotations whose second step ends before its first."""
    app = mqlite.App(mq, queue="prices")

    @app.task(name="prices")
    async def prices(tags):
        task, gate = mqlite.current_task(), asyncio.Event()

        async def price(name):
            if name == "slow":
                await gate.wait()
            calls.append(name)
            return {7: Decimal("1.10")}

        async def fetch(name):
            found = await task.astep(name, price, name)
            order.append(name)
            gate.set()
            return found

        order = []
        found = await asyncio.gather(fetch("slow"), fetch("fast"))
        await task.await_signal("confirmed")
        return [tags, found, order]

    return app, prices


def typed_values(mq):
    """A completed and a waiting job, whose values JSON alone cannot restore."""
    app, prices = declare_prices(mq, [])
    with testing.open_app(app, mq):
        completed, waiting = prices.enqueue({"a"}), prices.enqueue({"b"})
        completed.signal("confirmed")
        testing.work(app)
    return {"typed_values": [completed.id, waiting.id]}


def declare_billing(mq, calls):
    """An app whose periodic task records its interval and fails, which causes an alert."""
    app = mqlite.App(mq, queue="billing", retries=0)

    @app.task(name="billing alert")
    def alert(job: mqlite.Job) -> None:
        calls.append(job.error)

    @app.task(name="bill", cron="0 2 1 1 *", timezone="Asia/Tokyo", on_failure=alert)
    def bill() -> None:
        task = mqlite.current_task()
        interval = task.previous_scheduled_for, task.scheduled_for
        calls.append([each.isoformat(timespec="minutes") for each in interval])
        raise ValueError("broken")

    return app


def periodic_failure(mq):
    """A periodic task's job that has not started."""
    app = declare_billing(mq, [])
    with testing.open_app(app, mq):
        app.prepare()
    return {"periodic_failure": mq.run_schedule("bill").message_id}


def declare_review(handled):
    workers = mqlite.Workers()

    @workers.subscriber("carts", "review", expr="body_json.total > 100", max_delivery_count=3)
    def review(message: mqlite.Delivery) -> None:
        handled.append(message.json()["total"])

    return workers


def declarations(mq):
    """A subscriber whose setting an operator has changed, and whose filter has failed."""
    declare_review([]).prepare(mq)
    mq.create_queue("review", kind="subscription", max_delivery_count=7)
    mq.publish("carts", json={"total": Decimal("499.90")})
    return {"declarations": "review"}


def lifetimes(mq):
    mq.subscribe("alarms", "tail", lifetime="2d")
    mq.publish("alarms", "smoke")
    return {"lifetimes": "tail"}


def kept_mismatch(mq):
    """Two dead letters of a failed filter. A redrive has kept the first as a mismatch."""
    mq.subscribe("refunds", "large refunds", expr="body_json.total > 100")
    for total in ("5.00", "500.00"):
        mq.publish("refunds", json={"total": Decimal(total)})
    mq.subscribe("refunds", "large refunds", expr="float(body_json.total) > 100")
    assert mq.redrive("large refunds", max_messages=1).filtered_out == 1
    return {"kept_mismatch": "large refunds"}


def ordered_jobs(mq):
    """A FIFO group with a limit: a completed job, a canceled one that still runs, and a third."""
    mq.create_queue("accounts", ordering_mode="group_fifo", **_KEEP)
    limit = mqlite.limit("bank", concurrency=2)
    ids = [mq.enqueue("accounts", body, group_id="a", limit=limit).id for body in "123"]
    mq.receive("accounts")[0].complete()
    from mqlite.requests.receiving import Receive  # Only a worker's lease holds the group.

    mq.do(Receive(queue="accounts", worker=True))
    mq.cancel_job(ids[1])
    return {"ordered_jobs": ids}


def declare_sweep(mq, cron):
    app = mqlite.App(mq, queue="sweeps")
    app.task(name="sweep", cron=cron)(lambda: None)
    return app


def deploys(mq):
    """A periodic task that two releases have declared, and whose time an operator has changed."""
    for cron in ("0 1 1 1 *", "0 2 1 1 *"):
        with testing.open_app(app := declare_sweep(mq, cron), mq):
            app.prepare()
    mq.update_schedule("sweep", cron="0 3 1 1 *", subject="sweep")
    return {"deploys": "sweep"}


Phase = Enum("Phase", "START LOADED")


def declare_long_workflows(mq, calls):
    """An app with tasks that recover in each step, fail fast, lose a write, and refund after a wait."""
    from sqlalchemy import create_engine, orm, text

    app = mqlite.App(mq, queue="payouts", retries=0)

    def call(name):
        calls.append(name)
        if calls.count(name) == 1:
            raise ConnectionError(name)

    @app.task(name="payout", retries=2, backoff=0, retries_per_step=True)
    def payout():
        task = mqlite.current_task()
        phase = task.restore("phase", Phase.START)
        for name in "abcd":
            task.step(name, call, name)
            if name == "b":
                task.checkpoint("phase", Phase.LOADED)
                task.wait_signal("released")
        return phase.name

    @app.task(name="row")
    def row(number):
        if number == 0 and "broken" in calls:
            raise ValueError("broken")
        return number

    @app.task(name="feed")
    def feed():
        rows = [row.job(0), row.using(delay="1h").job(1)]
        return mqlite.current_task().gather("rows", rows, fail_fast=True)

    @app.task(name="booking")
    def booking():
        engine = create_engine("sqlite://")
        try:
            with orm.Session(engine) as session:
                session.execute(text("CREATE TABLE seats (number)"))
                insert = text("INSERT INTO seats VALUES (1)")
                mqlite.current_task().step("save", lambda: session.execute(insert).rowcount)
        finally:
            engine.dispose()
        mqlite.current_task().sleep("pause", "1h")

    @app.task(name="purchase")
    def purchase():
        task = mqlite.current_task()
        task.step("charge", str)
        try:
            task.wait_signal("approved", timeout=0)
        except TimeoutError:
            task.step("refund", str)
            raise

    return app, [payout, feed, booking, purchase]


def long_workflows(mq):
    """Each job is named after its task."""
    app, declared = declare_long_workflows(mq, ["broken"])
    with testing.open_app(app, mq):
        for task in declared:
            task.using(id=task.name).enqueue()
        testing.work(app)
    return {"long_workflows": True}


def declare_shipping(mq, calls):
    """An app with a subscriber that rejects an empty address, and a task for two regions."""
    app = mqlite.App(mq, queue="shipping alerts", queues=["shipping alerts", "shipping eu"])

    @app.task(name="shipping alert")
    def alert(job: mqlite.Job) -> None:
        calls.append(job.group_id)

    @app.subscriber("parcels", "shipping", on_failure=alert, block_on_dead_letter=True)
    def ship(message: mqlite.Delivery) -> None:
        if not message.json()["address"]:
            raise mqlite.Reject("no address")
        calls.append(message.json()["address"])

    return app, app.task(name="stocktake")(lambda: None)


def repairs(mq):
    """A corrected dead letter that blocks its group, a key with two lists, and a region's schedule."""
    app, stocktake = declare_shipping(mq, [])
    with testing.open_app(app, mq):
        app.prepare()
        for address in ("", "second", ""):
            mq.publish("parcels", json={"address": address}, group_id="a")
        testing.work(app)
        mq.create_schedule(
            "stock", cron="0 0 1 1 *", job=stocktake.using(queue="shipping eu").job()
        )
    mq.update_message("shipping", mq.peek("shipping")[0].seq_number, json={"address": "first"})
    lists = {"send_queues": ["shipping eu"], "listen_queues": ["shipping"]}
    key = mq.create_key(mqlite.generate_key_id(), name="carrier", **lists)
    return {"repairs": key.token.removeprefix("mqk_")}


def schedules(mq: Any) -> None:
    mq.create_queue("ticks")
    for name in ("nightly", "paused"):
        mq.create_schedule(name, queue="ticks", cron="30 2 * * *", timezone="Asia/Tokyo", body=name)
    mq.pause_schedule("paused")
    mq.run_schedule("nightly")
