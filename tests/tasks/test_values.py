"""Arguments, results and the results of steps arrive as they were."""

import copy
import dataclasses
import enum
import json
import pickle
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

import mqlite
from mqlite import current_task, testing

T = TypeVar("T")
BERLIN = ZoneInfo("Europe/Berlin")
PRICE, DAY, ID = Decimal("1.50"), date(2027, 5, 1), UUID(int=7)
LETTERS = "qwertzuiopasdfghjkl"


class Change(pydantic.BaseModel):
    title: str | None = None
    price: int | None = None


class Other(pydantic.BaseModel):
    size: int
    color: str = "red"


class Order(pydantic.BaseModel, extra="allow"):
    changes: list[Change] = []
    details: dict = {}
    tags: set[str] = set()


@dataclasses.dataclass(frozen=True)
class Box(Generic[T]):
    item: T
    anything: Any = None


class Parcel(msgspec.Struct, frozen=True, rename="camel"):
    any_content: Any


class Row(TypedDict):
    text: str
    anything: Any


class Pair(NamedTuple):
    text: str
    anything: Any


@attrs.define
class Report:
    by_country: dict


class Level(enum.IntEnum):
    HIGH = 2


def exactly(value):
    """Returns a form of the value that is equal only to one with the same types."""
    if isinstance(value, pydantic.BaseModel):
        return type(value), exactly(dict(value)), sorted(value.model_fields_set)
    if isinstance(value, dict):
        return "dict", sorted(repr((exactly(key), exactly(part))) for key, part in value.items())
    if isinstance(value, set | frozenset):
        return isinstance(value, set), sorted(repr(exactly(item)) for item in value)
    if isinstance(value, list | tuple):
        return type(value), [*map(exactly, value)]
    return repr(value)


def returning(value, annotation):
    def function():
        return value

    function.__annotations__["return"] = annotation
    return function


def from_step_and_result(app, value, annotation=Any):
    """Returns the value as a step's first run and replay get it, and as the task's caller does."""
    seen = []

    def steps():
        seen.append(current_task().step("read", returning(value, annotation)))
        current_task().sleep("nap", "1s")

    app.task(steps, name=f"steps {len(app.tasks)}", retries=0).enqueue().result()
    task = app.task(returning(value, annotation), name=f"result {len(app.tasks)}")
    return [*seen, task.enqueue().result()]


def as_argument(app, value, annotation=Any):
    seen = []

    def take(value):
        seen.append(value)

    take.__annotations__["value"] = annotation
    app.task(take, name=f"take {len(app.tasks)}", retries=0).enqueue(value).result()
    return seen[0]


def everywhere(app, value, annotation=Any):
    return [*from_step_and_result(app, value, annotation), as_argument(app, value, annotation)]


def random_scalar(chance):
    number = chance.randrange(-(10**6), 10**6)
    zone = chance.choice([None, UTC, timezone(timedelta(minutes=chance.randrange(1, 700)))])
    moment = datetime(2027, 1, 1, tzinfo=zone) + timedelta(seconds=number / 8)
    rich = [Decimal(number) / 100, UUID(int=abs(number)), moment, moment.date(), moment.timetz()]
    rich += [timedelta(seconds=number / 4), chance.randbytes(chance.randrange(1, 9))]
    return chance.choice([*rich, number, number + 0.5, f"x{chance.choice(rich)}", None])


def random_hashable(chance, depth):
    if depth and chance.random() < 0.2:
        cls = chance.choice([tuple, frozenset])
        return cls(random_hashable(chance, depth - 1) for _ in range(chance.randrange(1, 4)))
    return random_scalar(chance)


def random_value(chance, depth=3):
    kind, count = chance.randrange(6) if depth else 0, range(chance.randrange(5))
    if kind == 0:
        look_alike = msgspec.to_builtins(random_scalar(chance))
        return chance.choice([random_scalar(chance), look_alike, True])
    if kind in (1, 2):
        return [random_value(chance, depth - 1) for _ in count]
    if kind == 3:
        return chance.choice([set, frozenset])(random_hashable(chance, 2) for _ in count)
    return {random_hashable(chance, 2): random_value(chance, depth - 1) for _ in count}


@pytest.mark.parametrize("seed", range(4))
def test_random_values_arrive_as_they_were(app, seed):
    chance = random.Random(seed)
    values = [random_value(chance) for _ in range(150)]
    for value, annotation in (values, Any), (dict(enumerate(values)), dict), (values[0], object):
        for arrived in everywhere(app, value, annotation):
            assert exactly(arrived) == exactly(value)


@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        ({True: bytearray(b"x"), None: PRICE, 1.5: "1.50"}, Any),
        ({10: PRICE, 9: "1.50"}, dict[int, Any]),
        ({DAY: "a"}, dict[Any, str] | None),
        ({PRICE, "2.5", DAY}, set),
        (("a", PRICE), tuple[str, Any]),
        (Pair("a", PRICE), Pair),
        ({"text": "1.5", "anything": PRICE}, Row),
        (Box("a", {7: DAY}), Box[str]),
        (Parcel(ID), Parcel | None),
        ({"a": [{None: 1}]}, dict[str, Any]),
        (Parcel({(2027, 1): 5}), Parcel),
        (Pair("a", {None: 1}), Pair),
        ([Change(price=1), Change(title=None), Other(size=1)], list[Other | Change]),
        ({"b": Change(price=1), "a": Change()}, dict[str, Change]),
        (Box(Change(price=1)), Box[Change]),
        (Order(changes=[Change(price=1)], details={7: PRICE, None: b"paid"}, more=DAY), Order),
    ],
)
def test_what_an_annotation_leaves_open_is_restored(app, value, annotation):
    assert [*map(exactly, everywhere(app, value, annotation))] == [exactly(value)] * 4


@pytest.mark.parametrize(
    ("value", "annotation", "expected"),
    [
        (PRICE, str, "1.50"),
        ({7: PRICE}, dict[str, Any], {"7": PRICE}),
        ({PRICE}, list[Any], [PRICE]),
        (Box(PRICE, PRICE), Box[str], Box("1.50", PRICE)),
        ((1, (PRICE,)), Any, [1, [PRICE]]),
        ({Level.HIGH: Path("a")}, Any, {2: "a"}),
        (Box(PRICE), Any, {"item": "1.50", "anything": None}),
        ({Box(1)}, Any, [{"item": 1, "anything": None}]),
        (Change(price=1), dict, {"title": None, "price": 1}),
        ({7: PRICE, "7": DAY}, Any, {"7": "2027-05-01"}),
    ],
)
def test_an_annotation_decides_and_no_class_is_guessed(app, value, annotation, expected):
    assert [*map(exactly, from_step_and_result(app, value, annotation))] == [exactly(expected)] * 3


def test_a_key_is_refused_if_it_could_not_come_back(app):
    for value, annotation in [
        ({None: 1, "null": 2}, Any),
        ({None: 1}, dict[str | None, Any]),
        ({None: 1}, dict[str, Any]),
        ([Box({(2027, 1): 5})], Any),
        (Box({None: 1}), Box[dict[str, int]]),
        (Report({None: 1}), Report),
    ]:
        with pytest.raises(mqlite.JobFailed, match="InvalidResult"):
            from_step_and_result(app, value, annotation)


@pytest.mark.parametrize(
    "value",
    [{Path("a")}, frozenset({(Path("a"), 1)}), {(Path("a"), 1): 5}, {7: 1, Path("a"): 2}],
    ids=str,
)
def test_an_argument_is_refused_if_an_item_or_key_would_change(app, value):
    with pytest.raises(mqlite.InvalidArgument):
        as_argument(app, value, Any)


def test_an_annotation_that_a_deploy_adds_keeps_the_text_of_a_stored_step(app):
    annotation = Any

    @app.task
    def wait():
        price = current_task().step("read", returning(PRICE, annotation))
        current_task().wait_signal("go")
        return type(price).__name__

    job = wait.enqueue()
    testing.work(app)
    annotation = str
    job.signal("go")
    assert job.result() == "str"


def test_a_datetime_has_a_fixed_offset_and_a_time_must_not_lose_its_zone(app):
    for arrived in everywhere(app, datetime(2027, 7, 1, tzinfo=BERLIN)):
        assert arrived.tzinfo == timezone(timedelta(hours=2))
    nine = time(9, tzinfo=BERLIN)
    for value, annotation in (nine, time), ([nine], Any), (Order(details={"at": nine}), Order):
        with pytest.raises(mqlite.InvalidArgument, match="zone of a time"):
            as_argument(app, value, annotation)
    assert as_argument(app, time(9, tzinfo=ZoneInfo("UTC")), time) == time(9, tzinfo=UTC)


def test_sets_iterate_in_one_order(app):
    letters = {*LETTERS}
    sets = [*everywhere(app, letters), *everywhere(app, frozenset(letters), frozenset[str])]
    sets += [order.tags for order in everywhere(app, Order(tags=letters), Order)]
    sets += [box.item for box in everywhere(app, Box(letters), Box[set[str]])]
    for each in sets:
        derived = each - {"?"}, each & letters, each.copy(), copy.deepcopy(each)
        for result in each, *derived, pickle.loads(pickle.dumps(each)):
            assert [*result] == sorted(letters)
    assert (sets[0].pop(), repr({"e", "d"} & sets[0])) == ("a", "{'d', 'e'}")


@pytest.mark.parametrize("seed", range(5))
def test_a_changed_set_has_the_items_of_a_builtin_one_in_order(app, seed):
    chance, expected = random.Random(seed), {*LETTERS}
    actual = as_argument(app, expected, set[str])
    methods = ("update", "difference_update", "intersection_update", "symmetric_difference_update")
    methods += ("__ior__", "__isub__", "__iand__", "__ixor__")
    for _ in range(300):
        before, kept = sorted(expected), copy.copy(actual)
        assert [*kept] == before
        letter, letters = chance.choice(LETTERS), {*chance.sample(LETTERS, 12)}
        calls = [("add", letter), ("discard", letter), (chance.choice(methods), letters)]
        name, argument = chance.choice(calls)
        for each in actual, expected:
            getattr(each, name)(argument)
        if expected and chance.random() < 0.3:
            expected.remove(first := min(expected))
            assert actual.pop() == first
        assert (actual, [*actual], [*kept]) == (expected, sorted(expected), before)


def test_threads_can_share_a_set(app):
    paths = as_argument(app, {Path(str(number)) for number in range(2000)}, set[Path])
    first, *others = paths
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(paths.discard, reversed(others)))
    finally:
        sys.setswitchinterval(interval)
    assert [*paths] == [first]


def test_a_set_shows_changes_that_bypass_its_methods(app):
    letters = as_argument(app, {"a", "c"}, set[str])
    assert [*letters] == ["a", "c"]
    set.add(letters, "b")
    assert [*letters] == ["a", "b", "c"]
    set.remove(letters, "a")
    assert [letters.pop(), letters.pop()] == ["b", "c"]
    with pytest.raises(KeyError):
        letters.pop()


def test_a_set_of_numbers_keeps_the_order_of_python(app):
    for each in everywhere(app, {1, 2, 10}, set[int]):
        assert (type(each), [*each]) == (set, [*{1, 2, 10}])


def test_a_checkpoint_is_restored_without_a_warning(app):
    @app.task
    def count():
        task = current_task()
        task.checkpoint("totals", task.restore("totals", {7: PRICE}))
        task.sleep("nap", "1s")
        return task.restore("totals"), task.restore("totals", type=dict[str, str])

    job = count.enqueue()
    assert (job.result(), job.status().warning) == ([{7: PRICE}, {"7": "1.50"}], "")


def test_plain_json_and_precise_annotations_store_no_notes(app):
    @app.task
    def take(plain, price: Decimal, days: set[date]): ...

    take.enqueue({"a": (1, "1.50")}, PRICE, {DAY})
    assert app.mq.peek("default")[0].properties == {}


def test_notes_hold_no_keys_and_stay_small(app):
    @app.task
    def take(changes: dict[str, Change]):
        return [len(each.model_fields_set) for each in changes.values()]

    chance = random.Random(1)
    changes = {f"{n}@a.org": chance.choice([Change(), Change(price=1)]) for n in range(3000)}
    job = take.enqueue(changes)
    assert len(json.dumps(app.mq.peek("default")[0].properties)) < 3000
    assert job.result() == take(changes)
    take.enqueue({"ada@a.org": Change(), "bob@a.org": Change(price=1)})
    assert "a.org" not in json.dumps(app.mq.peek("default")[0].properties)


@pytest.mark.parametrize(
    "notes", ["[", '{"value": "zip"}', '{"value": "\\"os\\""}', '{"value": "\\"date\\""}']
)
def test_malformed_notes_are_ignored(app, notes):
    echo = app.task(lambda value: value, name="echo")
    app.prepare()
    call = {"json": {"kwargs": {"value": "1.50"}}, "properties": {"mqlite.types": notes}}
    assert echo.get_job(app.mq.enqueue("default", subject="echo", **call).id).result() == "1.50"


def test_a_schedule_keeps_the_types_and_is_equal_only_with_the_same(app):
    seen = []
    take = app.task(lambda value: seen.append(value), name="take")
    for _ in range(2):
        app.mq.create_schedule("daily", cron="0 6 * * *", job=take.job(DAY))
    with pytest.raises(mqlite.NameConflict):
        app.mq.create_schedule("daily", cron="0 6 * * *", job=take.job(str(DAY)))
    testing.later(app, "1d")
    testing.work(app)
    assert seen == [DAY]
    assert testing.enqueued(take) == [{"value": DAY}]
