"""Spans, as the SDK's in-memory exporter gets them."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.trace import SpanKind
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

import mqlite
from mqlite import testing
from mqlite.integrations.opentelemetry import instrument, uninstrument
from mqlite.queue import MQ

BODY = "a private body"
COUNT = "messaging.batch.message_count"


class Spans(InMemorySpanExporter):
    def __init__(self) -> None:
        super().__init__()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self))
        self.inside = self.provider.get_tracer("test").start_as_current_span

    @property
    def names(self) -> list[str]:
        return [span.name for span in self.get_finished_spans()]

    def all(self, name: str) -> list[Any]:
        return [span for span in self.get_finished_spans() if span.name == name]

    def __getitem__(self, name: str) -> Any:
        [span] = self.all(name)
        return span

    def __str__(self) -> str:
        return "".join(span.to_json() for span in self.get_finished_spans())


@pytest.fixture(autouse=True)
def spans(caplog: pytest.LogCaptureFixture) -> Iterator[Spans]:
    spans = Spans()
    instrument(spans.provider)
    yield spans
    uninstrument()
    assert BODY not in str(spans)
    errors = [each.message for each in caplog.get_records("call") if each.levelname == "ERROR"]
    assert all(each.startswith(("job failed", "dead-lettered")) for each in errors)


def linked(span: Any) -> list[int]:
    return [link.context.span_id for link in span.links]


def sender_of(message: Any) -> int:
    return int(message.properties["traceparent"].split("-")[2], 16)


def test_the_life_of_a_message(mq: MQ, spans: Spans) -> None:
    mq.create_queue("q")
    assert mq.receive("q") == []
    with spans.inside("request"):
        seq = mq.send("q", BODY, message_id="m", correlation_id="c", properties={"a": BODY})
    [message] = mq.receive("q")
    message.renew()
    message.complete()

    assert spans.names == ["send q", "request", "receive q", "complete q"]
    sent, received, settled = spans["send q"], spans["receive q"], spans["complete q"]
    assert sent.attributes == {
        "messaging.system.name": "mqlite",
        "messaging.system": "mqlite",
        "messaging.operation.type": "send",
        "messaging.operation.name": "send",
        "messaging.destination.name": "q",
        "messaging.message.id": "m",
        "messaging.message.conversation_id": "c",
        "messaging.mqlite.message.seq_number": seq,
    }
    assert sent.parent == spans["request"].context
    assert (sent.kind, received.kind) == (SpanKind.PRODUCER, SpanKind.CLIENT)
    assert settled.attributes["messaging.operation.type"] == "settle"
    assert linked(received) == linked(settled) == [sent.context.span_id]
    assert message.properties["a"] == BODY
    assert message.lock_token not in str(spans)


def test_batches_carry_the_context_and_the_callers_objects_do_not(mq: MQ, spans: Spans) -> None:
    mq.subscribe("t", "s")
    mq.create_queue("q")
    given = mqlite.message(BODY), mqlite.publication(BODY), mqlite.job("q", BODY)
    before = deepcopy(given)
    mq.send_batch("q", [given[0]] * 2)
    [published] = mq.publish_batch("t", [given[1]])
    [job] = mq.enqueue_batch([given[2]])
    assert given == before

    mq.complete_batch("q", mq.receive("q", max_messages=3))
    senders = [spans[name].context.span_id for name in ("send q", "send q", "enqueue q")]
    for name in ("receive q", "complete q"):
        assert (linked(spans[name]), spans[name].attributes[COUNT]) == (senders, 3)
    assert sender_of(*mq.receive("s")) == spans["publish t"].context.span_id
    assert spans["publish t"].attributes["messaging.message.id"] == published.message_id
    assert spans["enqueue q"].attributes["messaging.mqlite.job.id"] == job.id


def test_a_resend_in_another_trace_is_a_duplicate(mq: MQ) -> None:
    mq.create_queue("q", dedup_window="1m")
    assert mq.send("q", BODY, message_id="m") == mq.send("q", BODY, message_id="m")
    mq.subscribe("t", "s")
    assert not mq.publish("t", BODY, idempotency_key="k").duplicate
    assert mq.publish("t", BODY, idempotency_key="k").duplicate
    with pytest.raises(mqlite.DedupConflict):
        mq.publish("t", BODY, idempotency_key="k", properties={"a": "b"})
    uninstrument()
    assert mq.publish("t", BODY, idempotency_key="k").duplicate
    assert sender_of(*mq.peek("s"))


def test_deduplication_works_with_an_unknown_propagator(memory: MQ) -> None:
    class Other(TraceContextTextMapPropagator):
        _TRACEPARENT_HEADER_NAME = "x-trace"

    usual = propagate.get_global_textmap()
    propagate.set_global_textmap(Other())
    try:
        memory.subscribe("t", "s")
        for key in ("k", "k", ""):
            memory.publish("t", BODY, idempotency_key=key)
    finally:
        propagate.set_global_textmap(usual)
    assert [[*each.properties] for each in memory.peek("s")] == [[], ["x-trace"]]


def test_transactions_and_outboxes(tmp_path: Path, spans: Spans) -> None:
    path = tmp_path / "mq.db"

    async def awaited() -> None:
        async with await mqlite.open_async(path) as mq, mq.transaction() as tx:
            await tx.send("q", BODY)

    with mqlite.open(path) as mq, closing(sqlite3.connect(path)) as connection:
        mq.create_queue("q")
        mqlite.configure(connection)
        with mq.transaction() as tx:
            tx.send("q", BODY, delay="1h")
        with connection:
            mq.join(connection).send("q", BODY)
            mqlite.outbox(connection).enqueue("q", BODY)
        asyncio.run(awaited())
        senders = [*map(sender_of, mq.peek("q"))]
    assert spans.names == ["send q", "send q", "enqueue q", "send q"]
    assert senders == [span.context.span_id for span in spans.get_finished_spans()]


@pytest.mark.parametrize("awaited", [False, True])
def test_a_handler_continues_the_trace_of_the_sender(spans: Spans, awaited: bool) -> None:
    seen = []

    async def main() -> None:
        async with await mqlite.open_async(":memory:") as mq:
            await mq.create_queue("q")
            token = context.attach(baggage.set_baggage("customer", "7"))
            await mq.send("q", BODY)
            context.detach(token)
            receiver = mq.receiver("q")

            def plain(message: Any) -> None:
                with spans.inside("work"):
                    seen.append(baggage.get_baggage("customer"))
                receiver.stop()

            async def coroutine(message: Any) -> None:
                await asyncio.sleep(0)
                plain(message)

            with spans.inside("program"):
                await receiver.run(coroutine if awaited else plain)

    asyncio.run(main())
    handled = spans["process q"]
    assert (handled.kind, seen) == (SpanKind.CONSUMER, ["7"])
    assert [handled.parent.span_id] == linked(handled) == [spans["send q"].context.span_id]
    assert spans["work"].parent == spans["complete q"].parent == handled.context
    assert spans["receive q"].status.is_ok


def test_a_batch_is_a_trace_of_its_own_with_links(memory: Any, spans: Spans) -> None:
    for _ in range(2):
        memory.send("q", BODY)
    with spans.inside("program"):
        testing.drain(memory, "q", lambda messages: [None, KeyError(BODY)], batch=2)
    handled = spans["process q"]
    assert handled.parent is None
    assert linked(handled) == [span.context.span_id for span in spans.all("send q")]
    assert (handled.attributes[COUNT], handled.attributes["error.type"]) == (2, "KeyError")


@pytest.mark.parametrize(
    ("answer", "error", "settlement"),
    [
        (BODY, None, "complete"),
        (ValueError(BODY), "ValueError", "abandon"),
        (mqlite.Reject(BODY), "mqlite.receiver.outcomes.Reject", "reject"),
        (mqlite.Defer(), None, "defer"),
        (mqlite.Snooze, "TypeError", "abandon"),
    ],
)
def test_spans_show_the_outcome_of_the_handler(
    memory: Any, spans: Spans, answer: Any, error: Any, settlement: str
) -> None:
    memory.enqueue("q", BODY)
    testing.drain(memory, "q", lambda message: answer)
    assert spans.names == ["enqueue q", "receive q", "process q", f"{settlement} q"]
    assert spans["process q"].attributes.get("error.type") == error
    assert spans["process q"].status.is_ok == (error is None)
    assert trace.get_current_span() is trace.INVALID_SPAN


def test_failed_requests_set_the_error_type_of_their_span(memory: MQ, spans: Spans) -> None:
    for request in (memory.send, memory.receive):
        with pytest.raises(mqlite.NotFound):
            request("none")
    memory.complete_batch("q", [(1, "stale")])
    errors = [spans[name].attributes["error.type"] for name in spans.names]
    assert errors == [f"mqlite.errors.{name}" for name in ("NotFound", "NotFound", "LockLost")]


def test_a_trace_context_set_by_the_sender_is_kept_even_if_invalid(
    memory: Any, spans: Spans
) -> None:
    memory.send("q", BODY, properties={"traceparent": "broken"})
    assert memory.peek("q")[0].properties == {"traceparent": "broken"}
    assert testing.drain(memory, "q", lambda message: None).completed == 1
    assert (spans["process q"].parent, linked(spans["process q"])) == (None, [])


def test_a_tracer_that_fails_stops_no_work(memory: Any, caplog: Any) -> None:
    class Broken(RandomIdGenerator):
        def generate_span_id(self) -> int:
            raise OSError

    instrument(TracerProvider(id_generator=Broken(), shutdown_on_exit=False))
    memory.send("q", BODY)
    assert testing.drain(memory, "q", lambda message: None).completed == 1
    with pytest.raises(mqlite.NotFound):
        memory.receive("none")
    assert caplog.messages == ["tracing failed; the operation continues"] * 5
    caplog.clear()


def test_instrument_is_idempotent_and_can_be_undone(memory: MQ, spans: Spans) -> None:
    instrument(spans.provider)
    memory.send("q")
    uninstrument()
    memory.send("q")
    assert spans.names == ["send q"]
    assert memory.peek("q")[1].properties == {}


@pytest.mark.costly
def test_integrations_are_not_imported_by_default() -> None:
    program = """
import sys
from mqlite import testing
with testing.open_memory() as mq:
    mq.create_queue("q"), mq.send("q"), testing.drain(mq, "q", id)
assert not {"opentelemetry", "sentry_sdk", "django", "mqlite.integrations"} & {*sys.modules}
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("style", ["sync", "async"])
def test_an_enqueue_that_creates_its_queue_has_one_successful_span(
    spans: Spans, style: str
) -> None:
    with mqlite.open(":memory:") as mq:
        app = mqlite.App(mq)
        task = app.task(name="t")(lambda: None)
        task.enqueue() if style == "sync" else asyncio.run(task.aenqueue())
        span = spans["enqueue default"]
        assert span.status.is_ok
        assert f"{span.context.span_id:016x}" in mq.peek("default")[0].properties["traceparent"]
        with pytest.raises(mqlite.NotFound):
            app.enqueue_batch([mqlite.job("missing")])
        assert not spans["enqueue missing"].status.is_ok
