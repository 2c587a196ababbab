"""Events and spans, as a transport of the SDK gets them."""

from __future__ import annotations

import asyncio
import importlib
import json
import logging
import secrets
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import sentry_sdk
from pydantic import SecretStr
from sentry_sdk.integrations.logging import EventHandler

import mqlite
from mqlite import testing
from mqlite.integrations.sentry import MqliteIntegration
from mqlite.queue import MQ
from mqlite.requests import hooks
from support.patience import eventually

BODY = "a private body"


class Sentry(sentry_sdk.Transport):
    def __init__(self) -> None:
        super().__init__()
        self.events: list[Any] = []
        self.spans: dict[str, Any] = {}

    def init(self, *integrations: MqliteIntegration) -> None:
        sentry_sdk.get_client().close()
        sentry_sdk.init(
            transport=self,
            integrations=integrations,
            default_integrations=False,  # they patch the standard library for good
            enable_backpressure_handling=False,  # its thread outlives the client by ten seconds
            traces_sample_rate=1,
            release="test",
        )

    def capture_envelope(self, envelope: Any) -> None:
        for item in envelope.items:
            if item.type == "event":
                self.events.append(item.payload.json)
            elif item.type == "span":
                self.spans |= {span["name"]: span for span in item.payload.json["items"]}

    def span(self, name: str) -> Any:
        sentry_sdk.flush()
        eventually(lambda: name in self.spans)  # the SDK's own thread may be sending it
        return self.spans[name]

    @property
    def errors(self) -> list[str]:
        return [event["exception"]["values"][-1]["type"] for event in self.events]


@pytest.fixture(autouse=True)
def sentry(monkeypatch: pytest.MonkeyPatch, caplog: Any) -> Iterator[Sentry]:
    monkeypatch.setattr(hooks, "installed_hooks", ())
    sentry = Sentry()
    sentry.init(MqliteIntegration())
    with sentry_sdk.isolation_scope():
        yield sentry
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)
    assert BODY not in json.dumps([sentry.events, sentry.spans])
    errors = [each.message for each in caplog.get_records("call") if each.levelname == "ERROR"]
    assert all(each.startswith(("job failed", "dead-lettered")) for each in errors)


def fail(text: str) -> None:
    sentry_sdk.add_breadcrumb(message="working")
    raise KeyError("missing")


@pytest.mark.parametrize("awaited", [False, True])
def test_a_failure_is_an_event_in_the_trace_of_the_sender(sentry: Sentry, awaited: bool) -> None:
    async def main() -> mqlite.Job:
        async with await mqlite.open_async(":memory:") as mq:
            await mq.create_queue("q", max_delivery_count=1)
            with sentry_sdk.start_span(name="request"):
                sentry_sdk.add_breadcrumb(message="sending")
                job = await mq.enqueue("q", json=BODY)
            receiver = mq.receiver("q", type=str)

            def plain(text: str) -> None:
                receiver.stop()
                fail(text)

            async def coroutine(text: str) -> None:
                await asyncio.sleep(0)
                plain(text)

            sentry_sdk.new_trace()
            with sentry_sdk.start_span(name="program"):
                await receiver.run(coroutine if awaited else plain)
            return job

    job = asyncio.run(main())
    assert sentry.errors == ["KeyError"]
    [event], sent, handled = sentry.events, sentry.span("enqueue q"), sentry.span("process q")
    assert event["tags"] == {"mqlite.queue": "q"}
    assert event["contexts"]["mqlite"]["messaging.mqlite.job.id"] == job.id
    assert event["contexts"]["trace"]["trace_id"] == sent["trace_id"]
    assert [each["message"] for each in event["breadcrumbs"]["values"]] == ["working"]
    assert (handled["parent_span_id"], handled["status"]) == (sent["span_id"], "error")
    assert handled["attributes"]["sentry.op"]["value"] == "queue.process"
    assert handled["attributes"]["messaging.message.receive.latency"]["value"] >= 0


def test_an_older_sdk_is_refused_with_the_version_to_install(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sentry_sdk, "VERSION", "1.45.0")
    monkeypatch.delitem(sys.modules, "mqlite.integrations.sentry")
    with pytest.raises(
        ImportError, match=r"needs sentry-sdk 2 or 3, but 1\.45\.0 is installed: pip install"
    ):
        importlib.import_module("mqlite.integrations.sentry")


def test_a_resend_in_another_trace_is_a_duplicate(mq: MQ) -> None:
    mq.subscribe("t", "s")
    for duplicate in (False, True):
        sentry_sdk.new_trace()
        assert mq.publish("t", BODY, idempotency_key="k").duplicate is duplicate
    assert mq.peek("s")[0].properties.keys() == {"sentry-trace", "baggage"}


def test_a_raised_reject_is_no_event_but_its_cause_is(memory: Any, sentry: Sentry) -> None:
    def handler(caused: bool) -> None:
        raise mqlite.Reject() from (OSError() if caused else None)

    for value in (False, True, BODY):
        memory.send("q", json=value)
    testing.drain(memory, "q", handler, type=bool)
    assert sentry.errors == ["OSError", "InvalidPayload"]


def test_a_batch_fails_once(memory: Any, sentry: Sentry) -> None:
    memory.send_batch("q", [BODY] * 3)
    testing.drain(memory, "q", fail, batch=3)
    assert sentry.errors == ["KeyError"]


def test_messages_share_no_scope_and_no_trace(memory: Any, sentry: Sentry) -> None:
    def handler(text: str) -> None:
        sentry_sdk.set_tag(text, "seen")
        fail(text)

    for text in "ab":
        memory.send("q", json=text, properties={"sentry-trace": "broken", "baggage": "=,;"})
    testing.drain(memory, "q", handler, type=str)
    assert [event["tags"].keys() - {"mqlite.queue"} for event in sentry.events] == [{"a"}, {"b"}]
    assert len({event["contexts"]["trace"]["trace_id"] for event in sentry.events}) == 2


def test_a_canceled_job_is_no_event(sentry: Sentry) -> None:
    async def main() -> None:
        async with await mqlite.open_async(":memory:") as mq:
            await mq.create_queue("q")
            job = await mq.enqueue("q")
            receiver = mq.receiver("q")

            async def handler(message: Any) -> None:
                try:
                    await mq.cancel_job(job)
                    await asyncio.Event().wait()
                finally:
                    receiver.stop()

            await receiver.run(handler)

    asyncio.run(main())
    assert (sentry.events, sentry.span("process q")["status"]) == ([], "ok")


def test_local_variables_are_opt_in_and_exclude_mqlite_frames(memory: Any, sentry: Sentry) -> None:
    sentry.init(MqliteIntegration(local_variables=True))
    memory.send("q", json="shown")
    testing.drain(memory, "q", fail, type=str)
    frames = sentry.events[0]["exception"]["values"][0]["stacktrace"]["frames"]
    assert [frame["vars"] for frame in frames if "vars" in frame] == [{"text": "'shown'"}]
    with pytest.raises(mqlite.NotFound) as caught:
        memory.send("none", BODY)
    sentry_sdk.capture_exception(caught.value)
    assert sentry.errors == ["KeyError", "NotFound"]


def test_a_client_without_the_integration_gets_no_events(memory: Any, sentry: Sentry) -> None:
    sentry.init()
    memory.send("q")
    assert memory.peek("q")[0].properties == {}
    testing.drain(memory, "q", fail)
    assert sentry.events == []


@pytest.mark.parametrize("has_integration", [True, False])
def test_a_failed_job_is_one_event_without_its_secret(
    sentry: Sentry, has_integration: bool
) -> None:
    sentry.init(*[MqliteIntegration()] * has_integration)
    logger, handler = logging.getLogger("mqlite"), EventHandler(logging.ERROR)
    app, token = mqlite.App(), secrets.token_hex(8)

    @app.task(name="sync", retries=0)
    def sync(token: SecretStr) -> None:
        if has_integration:
            sentry_sdk.add_breadcrumb(data={"url": f"/?key={token.get_secret_value()}"})
        raise ConnectionError(f"GET /?key={token.get_secret_value()}")

    logger.addHandler(handler)
    try:
        with testing.open_app(app), pytest.raises(mqlite.JobFailed):
            sync.enqueue(SecretStr(token)).result()
    finally:
        logger.removeHandler(handler)
    [event] = map(json.dumps, sentry.events)
    assert ("key=**********" in event, token in event) == (True, False)


@pytest.mark.parametrize("has_integration", [False, True])
def test_no_variable_or_log_argument_shows_a_secret(sentry: Sentry, has_integration: bool) -> None:
    sentry.init(*[MqliteIntegration()] * has_integration)
    logger, handler = logging.getLogger("mqlite"), EventHandler(logging.WARNING)
    app, token = mqlite.App(), secrets.token_hex(8)

    @app.task(name="sync", retries=1)
    def sync(token: SecretStr) -> None:
        headers = {"key": token.get_secret_value()}
        if has_integration:
            logger.warning("calling with %s", ValueError(headers))
        raise ConnectionError(f"refused {len(headers)} header")

    logger.addHandler(handler)
    try:
        with testing.open_app(app), pytest.raises(mqlite.JobFailed):
            sync.enqueue(SecretStr(token)).result()
    finally:
        logger.removeHandler(handler)
    events = json.dumps(sentry.events)
    assert ("refused 1 header" in events, token in events) == (True, False)
