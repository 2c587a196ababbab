"""`Workers.subscriber`: decoding by annotation, retries, and what a worker's start may change."""

import asyncio
import logging
import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal, TypedDict

import msgspec
import pydantic
import pytest

import mqlite
from mqlite import InvalidArgument, NotFound, Workers, testing
from mqlite.testing.fixtures import async_mq, file_mq, mq, mq_path
from support.patience import PATIENCE_S, eventually

__all__ = ["async_mq", "file_mq", "mq", "mq_path"]


class StructA(msgspec.Struct, tag="a"):
    id: int


class StructB(msgspec.Struct, tag="b"):
    id: int


@dataclass
class DataA:
    id: int
    type: Literal["a"] = "a"


@dataclass
class DataB:
    id: int
    type: Literal["b", "b2"] = "b"


class ModelA(pydantic.BaseModel):
    id: int
    type: Literal["a"] = "a"


class ModelB(pydantic.BaseModel):
    id: int
    type: Literal["b"] = "b"


class DictA(TypedDict):
    id: int
    type: Literal["a"]


class DictB(TypedDict):
    id: int
    type: Literal["b"]


class PlainStruct(msgspec.Struct):
    id: int


class PlainModel(pydantic.BaseModel):
    id: int


class OtherModel(pydantic.BaseModel):
    id: int


def subscriber(annotation, seen, **options):
    def handle(event):
        seen.append(event)

    if annotation is not None:
        handle.__annotations__["event"] = annotation
    workers = Workers()
    workers.subscriber("orders", "billing", **options)(handle)
    return workers


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (StructA | StructB, [StructB(1), StructA(2)]),
        ("StructA | StructB", [StructB(1), StructA(2)]),
        (DataA | DataB, [DataB(1), DataA(2)]),
        (ModelA | ModelB, [ModelB(id=1), ModelA(id=2)]),
        (
            Annotated[ModelA | ModelB, pydantic.Field(discriminator="type")],
            [ModelB(id=1), ModelA(id=2)],
        ),
        (StructA | ModelB, [ModelB(id=1), StructA(2)]),
        (DictA | DictB, [{"id": 1, "type": "b"}, {"id": 2, "type": "a"}]),
    ],
)
def test_the_tag_chooses_the_class(mq, annotation, expected):
    seen = []
    workers = subscriber(annotation, seen)
    workers.prepare(mq)
    for body in (
        {"type": "b", "id": 1},
        {"type": "secret", "id": 3},
        {"id": 4},
        [],
        {"type": "a", "id": 2},
    ):
        mq.publish("orders", json=body)
    testing.work(mq, workers)
    assert seen == expected
    dead = mq.peek("billing", state="dead_lettered")
    assert [each.dead_letter_reason for each in dead] == ["InvalidPayload"] * 3
    assert "secret" not in dead[0].dead_letter_description


@pytest.mark.parametrize(
    "union",
    [PlainModel | OtherModel, PlainStruct | StructA, ModelA | DataA, PlainModel | dict[str, int]],
)
def test_a_union_without_a_tag_is_refused(union):
    with pytest.raises(InvalidArgument, match="needs a tag"):
        subscriber(union, [])
    with pytest.raises(InvalidArgument, match="needs a tag"):
        subscriber(list[union], [], batch=10)
    with pytest.raises(InvalidArgument, match="needs a tag"):
        subscriber(None, [], type=union)


@pytest.mark.parametrize(
    ("annotation", "options", "expected"),
    [
        (PlainModel | None, {}, PlainModel(id=1)),
        (Any, {}, {"id": 1}),
        (dict, {}, {"id": 1}),
        (dict, {"type": PlainStruct}, PlainStruct(1)),
        (list[PlainStruct], {"batch": 5}, [PlainStruct(1)]),
        (Sequence[PlainStruct], {"batch": 5}, [PlainStruct(1)]),
    ],
)
def test_the_annotation_decodes(mq, annotation, options, expected):
    seen = []
    workers = subscriber(annotation, seen, **options)
    workers.prepare(mq)
    mq.publish("orders", json={"id": 1})
    testing.work(mq, workers, raise_errors=True)
    assert seen == [expected]


@pytest.mark.parametrize(
    ("annotation", "batch"),
    [(None, 0), (mqlite.Delivery, 0), (None, 5), (list, 5), (list[mqlite.Delivery], 5)],
)
def test_a_handler_can_take_the_message(mq, annotation, batch):
    seen = []
    workers = subscriber(annotation, seen, **({"batch": batch} if batch else {}))
    workers.prepare(mq)
    mq.publish("orders", "no JSON")
    testing.work(mq, workers, raise_errors=True)
    assert (seen[0][0] if batch else seen[0]).text == "no JSON"


@pytest.mark.parametrize(
    ("annotation", "options", "text"),
    [
        ("Undefined", {}, "cannot resolve the annotation.*Undefined"),
        (PlainStruct, {"batch": 5}, r"annotate it as list\["),
        (list[mqlite.Delivery], {}, "pass batch="),
        (int, {"retries": 3}, "takes max_delivery_count"),
        (int, {"concurency": 3}, "unknown option 'concurency'"),
        (int, {"lock_duration": "soon"}, "lock_duration"),
        (int, {"expr": None}, "expr"),
    ],
)
def test_a_mistake_is_refused_at_the_declaration(annotation, options, text):
    with pytest.raises(InvalidArgument, match=text):
        subscriber(annotation, [], **options)


def test_nine_retries_with_a_growing_pause_and_snoozes_use_none(mq):
    workers, failed_at = Workers(), []

    @workers.subscriber("orders", "billing")
    def bill(order: int, message: mqlite.Delivery):
        if message.delivery_count <= 15:
            return mqlite.Snooze("1s")
        failed_at.append(mq.clock.now())
        raise ConnectionError

    workers.prepare(mq)
    mq.publish("orders", json=1)
    while not mq.stats("billing").dead_lettered:
        testing.work(mq, workers)
        mq.clock.set(max(mq.peek("billing")[0].visible_at_ms, mq.clock.now()))
        mq.maintain()
    assert len(failed_at) == 10
    for number in range(9):
        assert 0.75 <= (failed_at[number + 1] - failed_at[number]) / (2000 * 2**number) <= 1.25


def test_prepare_is_awaited_on_an_async_handle(async_mq, mq):
    workers, seen = Workers(), []

    @workers.subscriber("orders", "billing")
    async def bill(order: int):
        seen.append(order)

    async def main():
        await workers.prepare(async_mq)
        await async_mq.publish("orders", json=7)
        await testing.work_async(async_mq, workers)

    asyncio.run(main())
    assert seen == [7]


def test_prepare_without_a_handle_and_with_a_wrong_one(mq):
    workers = subscriber(int, [])
    assert [handler.lane.queue for handler in workers.prepare()] == ["billing"]
    with pytest.raises(InvalidArgument, match="takes a handle"):
        workers.prepare("orders.db")
    with pytest.raises(InvalidArgument, match="no workers"):
        Workers().prepare(mq)


def test_a_worker_declares_only_the_subscribers_that_it_runs(mq):
    workers = subscriber(int, [])
    workers.subscriber("orders", "mail")(print)
    workers.limit(["mail"])
    workers.prepare(mq)
    assert [each.name for each in mq.list_subscriptions()] == ["mail"]


def run_remedy(text, url):
    for command in text.partition("or run: ")[2].split(" && mqlite "):
        words = shlex.split(command.removeprefix("mqlite "))
        environment = os.environ | {"MQLITE_ENDPOINT": url, "MQLITE_TOKEN": "mqk_admin"}
        subprocess.run([sys.executable, "-m", "mqlite", *words], env=environment, check=True)


@pytest.mark.parametrize("queues", [None, ["billing"]])
@pytest.mark.costly
def test_a_listen_key_is_told_what_to_run(file_mq, mq, caplog, queues):
    options = {"expr": "subject == 'a' && true", "dlq_max_age": None, "keep_leases": False}
    first = subscriber(int, [], **options, block_on_dead_letter=True)
    second = subscriber(int, [], expr="subject == 'b'", lock_duration="90s")
    token = file_mq.create_key(
        mqlite.generate_key_id(), name="billing", permissions=["listen"], queues=queues
    ).token
    with file_mq.serving(tokens=["mqk_admin"]) as url, mqlite.connect(url, token=token) as client:
        with pytest.raises(NotFound, match=r"workers\.prepare\(mq\)") as refused:
            first.run(client)
        assert file_mq.list_queues() == []
        run_remedy(str(refused.value), url)
        first.prepare(mq)
        assert file_mq.list_subscriptions() == mq.list_subscriptions()
        assert file_mq.list_queues()[0].config == mq.list_queues()[0].config

        caplog.clear()
        first.prepare(client)
        second.prepare(client)
        [warning] = [
            each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING
        ]
        assert "expr (stored" in warning
        assert "lock_duration_ms (stored 30000, declared 90000)" in warning
        assert file_mq.list_subscriptions() == mq.list_subscriptions()
        run_remedy(warning, url)
        # The commands record no declaration, so nothing resets what only `first` names.
        second.prepare(mq)
        mq.update_queue("billing", block_on_dead_letter=True, dlq_max_age=None)
        assert file_mq.list_subscriptions() == mq.list_subscriptions()
        assert file_mq.list_queues()[0].config == mq.list_queues()[0].config


def test_a_key_for_named_queues_is_not_advised_to_remove_the_administrators_filter(file_mq, caplog):
    file_mq.subscribe("orders", "billing", expr="subject == 'eu'")
    token = file_mq.create_key(
        mqlite.generate_key_id(), name="billing", permissions=["listen"], queues=["billing"]
    ).token

    def warning_for(**options):
        caplog.clear()
        subscriber(int, [], **options).prepare(client)
        return "".join(e.getMessage() for e in caplog.records if e.levelno >= logging.WARNING)

    with file_mq.serving(tokens=["mqk_admin"]) as url, mqlite.connect(url, token=token) as client:
        warning = warning_for(lock_duration="90s")
        assert "subject == 'eu'" in warning
        assert "pass the stored filter as expr=" in warning
        assert "mqlite subscribe" not in warning
        assert "prepare" not in warning
        assert warning_for(expr="subject == 'eu'") == ""
        warning = warning_for(expr="subject == 'eu'", lock_duration="90s")
        assert "or run: mqlite create-queue billing" in warning


SERVICE = """
import os
import mqlite

workers = mqlite.Workers()

@workers.subscriber("orders", "billing", expr='subject != "old"', max_delivery_count=2, retry_initial_delay="1ms")
def bill(order: int):
    if order == 13:
        os._exit(1)
"""


@pytest.mark.slow
def test_a_start_declares_and_a_replaced_child_changes_nothing(tmp_path):
    (tmp_path / "service.py").write_text(SERVICE)
    command = [sys.executable, "-m", "mqlite", "worker", "service", "--db", "mq.db"]
    with mqlite.open(tmp_path / "mq.db") as mq, subprocess.Popen(command, cwd=tmp_path) as worker:
        try:
            eventually(mq.list_workers)
            eventually(mq.list_subscriptions)
            mq.subscribe("orders", "billing", expr='subject != "new"')
            mq.update_queue("billing", max_delivery_count=3)
            mq.publish_batch("orders", ["13", "1"])
            eventually(lambda: mq.stats("billing").dead_lettered == mq.stats("billing").total == 1)
        finally:
            worker.terminate()
        assert worker.wait(PATIENCE_S) == 0
        assert mq.peek("billing")[0].failure_count == 3
        assert mq.list_subscriptions()[0].expr == 'subject != "new"'


def test_since_applies_only_when_the_subscription_is_created(mq):
    seen = []
    workers = subscriber(int, seen, since="7d")
    with pytest.raises(InvalidArgument, match="--retain"):
        workers.prepare(mq)
    mq.create_topic("orders", retain="7d")
    mq.send("orders", json=1)
    testing.work(mq, workers)
    mq.publish("orders", json=2)
    testing.work(mq, subscriber(int, seen, since="7d", lock_duration="1m"))
    assert seen == [1, 2]


@pytest.mark.parametrize("union", [StructA | StructB, DataA | DataB, ModelA | ModelB])
def test_a_tagged_union_may_include_none(mq, union):
    seen = []
    workers = subscriber(union | None, seen)
    workers.prepare(mq)
    mq.publish_batch("orders", ["null", '{"type": "b", "id": 1}'])
    testing.work(mq, workers)
    assert seen == [None, union.__args__[1](id=1)]
