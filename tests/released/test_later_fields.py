"""Responses and stored messages may have fields that a later broker or client has added."""

import json
import urllib.request
from types import SimpleNamespace

import msgspec
import pytest

import mqlite
from mqlite import testing
from mqlite.wire import codec
from released import filling
from support.databases import rows

LATER = {"later": {"any": [1]}}


def test_a_stored_schedule_with_later_fields_runs_and_keeps_them(tmp_path):
    url, clock = str(tmp_path / "mq.db"), mqlite.ManualClock()
    message = msgspec.msgpack.encode({"body": b"\xff", **LATER})
    job = msgspec.msgpack.encode({"limit": {"key": "k", "concurrency": 1, **LATER}, **LATER})
    with mqlite.open(url, clock=clock) as mq:
        mq.create_queue("q")
        mq.create_schedule("tick", queue="q", cron="* * * * *")
        rows(url, f"UPDATE mqlite_schedules SET message = x'{message.hex()}', job = x'{job.hex()}'")
        assert mq.list_schedules()[0].job.limit == mqlite.limit("k", concurrency=1)
        clock.advance(60_000)
        mq.maintain()
        assert [each.body for each in mq.receive("q")] == [b"\xff"]
    assert rows(url, "SELECT message, job FROM mqlite_schedules") == [(message, job)]


def test_a_task_ignores_a_later_field_but_not_a_mistake():
    app = mqlite.App()
    app.task(name="resize")(lambda width=1: width)
    bodies = [
        {"kwargs": {"width": 2}, **LATER},
        {"size": 2},
        {"args": [], "width": 2},
        {"args": [], "kwarg": {"width": 2}},
    ]
    with testing.open_app(app) as mq:
        mq.create_queue("default")
        jobs = [mq.enqueue("default", json=body, subject="resize") for body in bodies]
        testing.work(app)
        later, *mistakes = map(mq.get_job, jobs)
    assert later.result == 2
    assert all("InvalidPayload" in job.error for job in mistakes)


def add_later_fields(value, data):
    """Adds a field to each object in `data` that encodes a struct of `value`."""
    if isinstance(value, msgspec.Struct) and isinstance(data, dict):
        for name, key in zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True):
            add_later_fields(getattr(value, name), data.get(key))
        data.update(LATER)
    elif isinstance(value, list | tuple) and data:
        for pair in zip(value, data, strict=True):
            add_later_fields(*pair)
    return data


@pytest.mark.costly
def test_a_client_ignores_later_fields_and_requests_stay_strict(monkeypatch):
    def encode_as_later(response):
        responses.append(response)
        return encode(add_later_fields(response, json.loads(encode(response))))

    encode, clock, responses = msgspec.json.encode, mqlite.ManualClock(), []
    with (
        mqlite.open(":memory:", clock=clock) as mq,
        mq.serving(tokens=["token-of-the-next-version"]) as address,
        mqlite.connect(address, token="token-of-the-next-version", clock=clock) as client,
    ):
        notes = filling.fill(mq)
        expected = filling.contents(client), client.get_message("news", notes["published"])
        monkeypatch.setattr(codec, "_encoder", SimpleNamespace(encode=encode_as_later))
        assert (
            filling.contents(client),
            client.get_message("news", notes["published"]),
        ) == expected
        assert len(responses) > 20

        body = json.dumps({"queue": "paused", "messages": [LATER]}).encode()
        headers = {"Authorization": "Bearer token-of-the-next-version"}
        request = urllib.request.Request(f"{address}/mqlite.v1.QueueService/Send", body, headers)
        with pytest.raises(urllib.error.HTTPError) as refused:
            urllib.request.urlopen(request)
        with refused.value as response:
            error = json.load(response)
    assert "unknown field `later`" in error["message"]


def test_an_on_cancel_job_with_later_fields_is_enqueued(tmp_path):
    path = str(tmp_path / "mq.db")
    with mqlite.open(path, clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        undo = mqlite.job("q", "refund", limit=mqlite.limit("k", concurrency=1))
        [first] = mq.enqueue_batch(mqlite.chain(mqlite.job("q"), on_cancel=undo))
        [(stored,)] = rows(path, "SELECT job FROM mqlite_cancel_calls")
        later = json.dumps(add_later_fields(undo, json.loads(stored))).encode()
        rows(path, f"UPDATE mqlite_cancel_calls SET job = x'{later.hex()}'")
        mq.cancel_job(first)
        mq.maintain()
        assert [each.text for each in mq.receive("q")] == ["refund"]
