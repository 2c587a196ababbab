"""Values reach their handler unchanged, or are refused when they are sent."""

import dataclasses
import sys
from datetime import datetime
from decimal import Decimal
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Literal, Protocol
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field, Json, SecretStr, computed_field

import mqlite
from mqlite import InvalidArgument
from mqlite.testing import drain, open_memory, work


class Written(BaseModel):
    dry_run: bool = Field(default=False, serialization_alias="dryRun")


class Read(BaseModel):
    user_id: int = Field(validation_alias=AliasChoices("userId", AliasPath("user", "id")))


class Computed(BaseModel, extra="forbid", strict=True):
    net: Decimal

    @computed_field(alias="grossAmount")
    def gross(self) -> Decimal:
        return self.net * 2


class Parsed(BaseModel):
    numbers: Json[list[int]]


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    lives: int = Field(default=9, serialization_alias="n")


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"
    tricks: int = Field(default=0, serialization_alias="n")


class Tree(BaseModel):
    pet: Annotated[Cat | Dog, Field(discriminator="kind")]
    options: dict[str, tuple[Written, Read]] = {}
    children: list["Tree"] = []


@pydantic.dataclasses.dataclass
class Aliased:
    user_id: int = Field(alias="userId")


@dataclasses.dataclass
class Upload:
    path: Path
    options: Written | None = None


class Envelope(msgspec.Struct):
    paths: list[PurePosixPath]
    options: Written
    at: datetime


class Login(BaseModel):
    password: SecretStr


class Revealed(Login):
    @pydantic.field_serializer("password", when_used="json")
    def reveal(self, value):
        return value.get_secret_value()


class Excluded(BaseModel):
    force: bool = Field(default=False, exclude=True)


class Doubled(BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(lambda value: value * 2)]


class Extended(Written):
    more: int = 0


ON = Written(dry_run=True)
REPEATED_HOUR = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
UNCHANGED = [
    (Written, ON),
    (Read, Read(userId=1)),
    (Computed, Computed(net=Decimal("1.10"))),
    (Parsed, Parsed(numbers="[1, 2]")),
    (Tree, Tree(pet=Dog(tricks=2), children=[Tree(pet=Cat(lives=3), options={"a": (ON, Read(userId=2))})])),
    (list[Written | Read], [Read(userId=1), ON]),
    (Aliased, Aliased(userId=1)),
    (Upload, Upload(Path("a/b"), ON)),
    (Envelope, Envelope([PurePosixPath("/a")], ON, datetime.fromisoformat("2030-01-01T00:00Z"))),
    (Path, Path("a b/ü")),
    (Revealed, Revealed(password="hunter2")),
]  # fmt: skip


@pytest.fixture
def mq():
    with open_memory() as mq:
        mq.create_queue("q")
        yield mq


@pytest.mark.parametrize(("kind", "value"), UNCHANGED, ids=lambda each: type(each).__name__)
def test_a_value_arrives_unchanged_by_every_route(mq, kind, value):
    seen = []
    echo = mq.worker("q", type=kind)(lambda each: seen.append(each) or each)
    mq.create_queue("answers")
    mq.send("q", json=value, reply_to="answers")
    echo.send_batch(mq, [value])
    job = echo.enqueue(mq, value)
    mq.create_schedule("s", queue="q", cron="@daily", json=value)
    mq.run_schedule("s")
    work(mq)
    mq.subscribe("t", "all")
    mq.publish("t", json=value)
    for queue in ("answers", "all"):
        drain(mq, queue, seen.append, type=kind)
    assert [*seen, mq.wait_job(job, type=kind)] == [value] * 7


def test_other_consumers_get_aliases_and_computed_fields(mq):
    mq.send("q", json=[ON, Computed(net=Decimal(1)), Excluded(force=True)])
    assert mq.peek("q")[0].json() == [{"dryRun": True}, {"net": "1", "grossAmount": "2"}, {}]


def test_other_producers_may_use_validation_aliases(mq):
    seen = []
    mq.send("q", '[{"user": {"id": 3}}, {"net": 0.1000000000000000055511}]')
    mq.send("q", '[{"userId": 3}, {"net": 1, "typo": 2}]')
    counts = drain(mq, "q", seen.append, type=tuple[Read, Computed])
    assert (seen[0][0].user_id, counts.rejected) == (3, 1)


def test_a_secret_is_refused_wherever_it_is_sent(mq):
    login = Login(password="hunter2")
    job = mq.enqueue("q")
    [message] = mq.receive("q")
    for send in (
        lambda: mq.send("q", json={"logins": [login]}),
        lambda: mq.enqueue("q", json=login),
        lambda: mq.publish("t", json=login),
        lambda: mq.create_schedule("s", queue="q", cron="@daily", json=login),
        lambda: message.complete(result=login),
    ):
        with pytest.raises(InvalidArgument, match="Login has a secret field") as refused:
            send()
        assert "hunter2" not in str(refused.value)
    assert (mq.stats("q").total, mq.get_job(job).state) == (1, "running")


@pytest.mark.parametrize(
    ("kind", "value", "why"),
    [
        (Excluded, Excluded(force=True), "changed at `$.force`"),
        (list[Doubled], [Doubled(cents=1)], "changed at `$[0].cents`"),
        (Written, Extended(more=1), "changed at `$.more`"),
        (dict[str, float | None], {"mean": float("nan")}, "changed at `$[...]`"),
        (int, "1", "Expected `int`, got `str`"),
    ],
)
def test_a_worker_refuses_what_its_type_would_change(mq, kind, value, why):
    worker = mq.worker("q", type=kind)(print)
    for send in (worker.send, worker.enqueue, worker.call, lambda _, each: worker.job(each)):
        with pytest.raises(InvalidArgument) as refused:
            send(mq, value)
        assert why in str(refused.value)
    assert mq.stats("q").total == 0


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Written, {"dry_run": True}),
        (dict, {1: (REPEATED_HOUR, ON)}),
        (datetime, REPEATED_HOUR),
        (Decimal, Decimal("NaN")),
    ],
)
def test_a_conversion_to_the_declared_type_is_accepted(mq, kind, value):
    mq.worker("q", type=kind)(print).send(mq, value)
    assert work(mq)["q"].completed == 1


def test_paths_need_no_pydantic(mq, monkeypatch):
    monkeypatch.delitem(sys.modules, "pydantic")
    seen = []
    mq.send("q", json={"a": Path("x"), "b": None})
    mq.send("q", json={"a": 1})
    assert drain(mq, "q", seen.append, type=dict[str, Path | None]).rejected == 1
    assert seen == [{"a": Path("x"), "b": None}]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_body_with_a_byte_order_mark_is_filtered_and_decoded(mq, encoding):
    seen, body = [], '{"city": "Köln"}'.encode(encoding)
    mq.subscribe("t", "here", expr='body_json.city == "Köln"')
    mq.send("t", body)
    drain(mq, "here", lambda value, message: seen.append((value, message.body)), type=dict)
    assert seen == [({"city": "Köln"}, body)]


def annotated(annotation):
    def handle(value, second): ...

    handle.__annotations__ = {"value": "Unknown", "second": annotation}
    return handle


class HasBody(Protocol):
    body: bytes


@pytest.mark.parametrize(
    "annotation", [bool, "int", str | None, list[int], Literal["a"], Annotated[int, 0], Written]
)
@pytest.mark.parametrize("options", [{}, {"batch": 5}])
def test_a_second_parameter_of_another_type_is_refused(mq, annotation, options):
    with pytest.raises(InvalidArgument, match="parameter 'second' would get the message"):
        mq.worker("q", type=int, **options)(annotated(annotation))


@pytest.mark.parametrize(
    ("annotation", "options"),
    [
        *((each, {}) for each in (mqlite.Message, "mqlite.Delivery | None", Any, object, HasBody)),
        ("OnlyForTypeCheckers", {}),
        (list[mqlite.Delivery], {"batch": 5}),
    ],
)
def test_a_second_parameter_that_may_be_the_message_is_accepted(mq, annotation, options):
    mq.worker("q", type=int, **options)(annotated(annotation)).send(mq, 1)
    assert work(mq)["q"].completed == 1


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are lazy from Python 3.14")
def test_lazy_annotations_may_name_what_is_not_imported(mq):
    def handle(value: int, message: Missing) -> Path:  # noqa: F821
        return Path(str(value))

    def wrong(value: Missing, force: bool): ...  # noqa: F821

    def nightly(message: Missing) -> Missing: ...  # noqa: F821

    worker = mq.worker("q", type=int)(handle)
    mq.workers.cron("@daily")(nightly)
    job = worker.enqueue(mq, 1)
    work(mq)
    assert worker.wait(mq, job) == Path("1")
    with pytest.raises(InvalidArgument, match="'force'"):
        mq.worker("other", type=int)(wrong)


@pytest.mark.parametrize("value", [object(), {"a": print}, 1j])
def test_a_return_value_that_is_not_json_completes_the_message(mq, value, caplog):
    mq.create_queue("answers")
    mq.send("q", reply_to="answers")
    assert drain(mq, "q", lambda message: value) == mqlite.Counts(completed=1)
    assert mq.stats("answers").total == 0
    assert "cannot reply to 'answers'" in caplog.text
