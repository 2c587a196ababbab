"""An object arrives as its own class, with the fields that it had."""

import json
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from itertools import count
from typing import Annotated, Any, Generic, NamedTuple, TypedDict, TypeVar

import attrs
import msgspec
import numpy
import pydantic
import pytest
import sqlmodel
import typing_extensions
from pydantic import BaseModel, PlainSerializer, PlainValidator, SerializeAsAny

import mqlite
from mqlite import current_task, testing
from mqlite.serialization import classes, registered_types
from tasks.passing import USES, passed, returning

NOW = datetime(2030, 1, 2, 3, 4, 5, 678, tzinfo=UTC)
RESULTS = ("result", "step", "checkpoint", "child", "input")


@dataclass
class Paid:
    order: int


@dataclass
class Declined:
    order: int
    reason: str


@dataclass
class Refunded(Paid):
    at: datetime


@dataclass
class Batch:
    outcomes: list[Paid | Declined]
    raw: bytes = b""


class Line(BaseModel):
    cents: int


class Discount(Line):
    code: str = ""


class Invoice(BaseModel):
    lines: dict[str, SerializeAsAny[Line]]


class Quote(BaseModel):
    lines: list[Line]


class Method(BaseModel, ABC, extra="forbid"):
    @abstractmethod
    def pay(self): ...


class Card(Method):
    last4: str

    def pay(self): ...


class Event(msgspec.Struct, rename="camel"):
    event_id: int


class Click(Event):
    x_offset: int


@attrs.define
class Shape:
    name: str


@attrs.define
class Circle(Shape):
    radius: float


@dataclass
class Entity:
    id: int

    def __eq__(self, other):
        return self.id == other.id


@dataclass(eq=False)
class Admin(Entity):
    rights: list[str]


class PaidRow(TypedDict):
    order: int


class DeclinedRow(TypedDict):
    order: int
    reason: str


T = TypeVar("T")


@dataclass
class Page(Generic[T]):
    items: list[T]
    following: "Page[T] | None" = None


class Attempt(NamedTuple):
    number: int
    outcome: Paid | Declined


class Report(typing_extensions.TypedDict):
    outcome: Paid | Declined


@dataclass
class Cell:
    content: Decimal | str


class Entry(BaseModel):
    content: Decimal | str


class Question(BaseModel):
    text: str


class Answer(BaseModel):
    text: str
    to: int

    @pydantic.model_validator(mode="before")
    @classmethod
    def convert(cls, data):
        return data | {"to": int(data["to"])}  # A question makes this raise KeyError.


Elsewhere = pydantic.create_model("Elsewhere", __base__=Line, __module__="provider", fee=(int, 0))
WHOLE = [
    (Declined(7, "no funds"), Paid | Declined),
    ([Paid(1), Declined(2, "late"), Refunded(3, NOW)], list[Paid | Declined]),
    (Batch([Declined(2, "late")], b"text"), Batch),
    (Refunded(3, NOW), Paid | None),
    ({1: (Refunded(3, NOW), 2)}, dict[int, tuple[Paid, int]]),
    (Paid(1), dict[str, Any] | Paid),
    ([Line(cents=1), Discount(cents=2, code="MAY")], list[Line]),
    (Invoice(lines={"b": Line(cents=1), "a": Discount(cents=2, code="MAY")}), Invoice),
    (Card(last4="4242"), Method),
    ({"a": [Card(last4="4242"), None]}, dict[str, list[Method | None]]),
    (Event(1), Event),
    (Click(1, 2), Event),
    ([Circle("c", 1.5)], list[Shape]),
    ([Admin(1, ["all"])], list[Entity]),
    ({"order": 7, "reason": "no funds"}, PaidRow | DeclinedRow),
    (Page([Paid(1), Declined(2, "late")]), Page[Paid | Declined]),
    (Attempt(1, Declined(2, "late")), Attempt),
    ({"outcome": Declined(2, "late")}, Report),
    ([Declined(2, "late")], list[Paid] | list[Declined]),
    ({"a": [Declined(2, "late")]}, dict[str, list[Paid]] | dict[str, list[Declined]]),
    ([Question(text="?"), Answer(text="!", to=1)], list[Question | Answer]),
    (Decimal("1.10"), str | Decimal),
    ([Cell("01234"), Cell(Decimal("1.10"))], list[Cell]),
    ([Entry(content="01234")], list[Entry]),
]


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(("value", "annotation"), WHOLE)
def test_an_object_arrives_whole(app, use, value, annotation):
    arrived, warning = passed(app, use, value, annotation)
    assert (repr(arrived), warning) == (repr(value), "")


def test_classes_arrive_on_each_store(stored_app):
    value = [Paid(1), Declined(2, "late"), Refunded(3, NOW)]
    for use in USES:
        assert passed(stored_app, use, value, list[Paid | Declined]) == (value, "")


def test_the_json_stays_plain(app):
    job = app.task(returning(Declined(7, "no funds"), Paid | Declined), name="pay").enqueue()
    assert job.result() == Declined(7, "no funds")
    assert job.status().result == {"order": 7, "reason": "no funds"}


HIDDEN = [
    (Elsewhere(cents=1, fee=2), Line, Line(cents=1), "Elsewhere"),
    (Quote(lines=[Discount(cents=1, code="A")]), Quote, Quote(lines=[Line(cents=1)]), "Discount"),
]


@pytest.mark.parametrize("use", ["result", "step", "child"])
@pytest.mark.parametrize(("value", "annotation", "expected", "name"), HIDDEN)
def test_a_lost_subclass_arrives_as_declared_with_a_warning(
    app, use, value, annotation, expected, name
):
    arrived, warning = passed(app, use, value, annotation)
    assert arrived == expected
    assert f"has {name}, which does not arrive" in warning


@pytest.mark.parametrize(("value", "annotation"), [each[:2] for each in HIDDEN])
def test_a_lost_subclass_is_refused_as_an_argument(app, value, annotation):
    with pytest.raises(mqlite.InvalidArgument, match=r"register_type.*SerializeAsAny"):
        passed(app, "argument", value, annotation)


@pytest.mark.parametrize("use", ["result", "step", "child"])
def test_a_scalar_keeps_its_type_in_a_union_of_text(app, use):
    values = ["01234", Decimal("1.10"), b"%PDF", NOW]
    assert passed(app, use, values, list[Decimal | str | bytes | datetime]) == (values, "")
    assert passed(app, use, "01234", Decimal | str) == ("01234", "")


@pytest.mark.parametrize("use", ["argument", *RESULTS])
def test_a_key_keeps_its_type_in_a_union(app, use):
    assert passed(app, use, {1: "a", "2": "b"}, dict[int | str, str]) == ({1: "a", "2": "b"}, "")


def test_an_argument_that_would_arrive_as_a_bare_model_is_refused(app):
    with pytest.raises(mqlite.InvalidArgument, match="register_type"):
        passed(app, "argument", Line(cents=1), BaseModel)


numbers = count(1)


@dataclass
class Charge:
    cents: int
    number: int = field(init=False, compare=False)

    def __post_init__(self):
        self.cents, self.number = self.cents * 100, next(numbers)


class Price(BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]


@pytest.mark.parametrize("use", RESULTS)
@pytest.mark.parametrize("value", [Charge(5), Price(cents=5)])
def test_a_field_that_its_class_changes_is_set_again(app, use, value):
    arrived, warning = passed(app, use, [value], list[type(value)])
    assert (repr(arrived), warning) == (repr([value]), "")


def test_an_argument_that_its_class_changes_is_refused(app):
    with pytest.raises(mqlite.InvalidArgument, match="changed"):
        passed(app, "argument", Price(cents=5), Price)


class Rating(BaseModel):
    score: Annotated[float, PlainSerializer(lambda score: round(score, 1))]
    raw: dict | None = pydantic.Field(None, exclude=True)


@pytest.mark.parametrize("use", RESULTS)
def test_a_rounded_field_gets_a_warning_and_an_excluded_one_its_default(app, use):
    arrived, warning = passed(app, use, Rating(score=0.25, raw={}), Rating)
    assert arrived == Rating(score=0.2)
    assert "Rating.score" in warning
    assert passed(app, use, Rating(score=0.5, raw={}), Rating) == (Rating(score=0.5), "")


# Notes from a sender


class Transfer(BaseModel):
    amount: int = pydantic.Field(le=1000)
    payer: Paid = Paid(1)
    other: Paid | Declined | None = None


class Unlimited(Transfer):
    amount: int


@pytest.mark.parametrize(
    ("data", "note", "expected"),
    [
        ({"amount": 9999}, {"names": ["Unlimited", "Transfer"], "replaces": ["Transfer"]}, []),
        ({"amount": 9999}, {"names": ["Transfer"], "kept": ["amount"]}, []),
        ({"amount": 5}, {"names": ["Line"], "path": classes.path_of(Line)}, [Transfer(amount=5)]),
        (
            {"amount": 5, "payer": {"order": 1, "reason": ""}},
            {"fields": {"payer": {"names": ["Declined"], "path": classes.path_of(Declined)}}},
            [Transfer(amount=5)],
        ),
    ],
)
def test_a_sender_chooses_no_other_class_and_skips_no_validation(app, data, note, expected):
    seen = []

    @app.task(name="pay")
    def pay(transfer: Transfer):
        seen.append(transfer)

    app.prepare()
    notes = {"mqlite.types": json.dumps({"transfer": json.dumps(note)})}
    app.mq.enqueue("default", json={"kwargs": {"transfer": data}}, subject="pay", properties=notes)
    testing.work(app)
    assert seen == expected


# Prepared calls


@pytest.mark.parametrize("annotation", [Any, None, dict])
@pytest.mark.parametrize("wrap", [lambda call: call, lambda call: {"next": [1, call]}])
@pytest.mark.parametrize("in_step", [False, True])
def test_a_prepared_call_is_no_result(app, annotation, wrap, in_step):
    function = returning(wrap(app.task(lambda: None, name="notify").job()), annotation)
    task = app.task((lambda: current_task().step("a", function)) if in_step else function, name="a")
    with pytest.raises(mqlite.JobFailed, match=r"prepared call.*gather"):
        task.enqueue().result()


def test_a_task_may_declare_that_it_returns_calls(app):
    call = app.task(lambda: 8, name="double").job()
    plan = app.task(returning([call], list[mqlite.OutJob]), name="plan").enqueue()
    assert [each.result() for each in app.enqueue_batch(plan.result())] == [8]
    assert plan.status().warning == ""


# The application's own types


class Money:
    def __init__(self, cents):
        self.cents = cents

    def __repr__(self):
        return f"Money({self.cents})"


class Fee:
    """No test registers this class. A codec outlives the registration that it was built with."""

    __init__, __repr__ = Money.__init__, Money.__repr__


class Code(str):
    def __repr__(self):
        return f"Code({super().__repr__()})"


@dataclass
class Basket:
    total: Money | None


@pytest.fixture
def registered():
    mqlite.register_type(Money, lambda money: money.cents, Money)
    mqlite.register_type(Code, str.__str__, Code)
    mqlite.register_type(Line)
    mqlite.register_type(numpy.ndarray, numpy.ndarray.tolist, numpy.array)
    yield
    classes.aliases_by_class.clear()
    registered_types.converters.clear()


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        (Money(5), Money),
        (Basket(Money(5)), Basket),
        ({"a": Money(5)}, dict[str, Money]),
        (Elsewhere(cents=1, fee=2), Line),
        (numpy.array([1.5, 2]), numpy.ndarray),
    ],
)
def test_a_registered_class_arrives(app, registered, use, value, annotation):
    arrived, warning = passed(app, use, value, annotation)
    assert (repr(arrived), warning) == (repr(value), "")


@pytest.mark.parametrize("use", [each for each in USES if each != "signal"])
@pytest.mark.parametrize(
    "value",
    [Money(5), {"a": [Code("x")]}, {Money(5): 1}, [Elsewhere(cents=1)], {"a": numpy.array([1])}],
)
def test_a_registered_class_needs_no_annotation(app, registered, use, value):
    arrived, warning = passed(app, use, value)
    assert (repr(arrived), warning) == (repr(value), "")


@pytest.mark.parametrize("use", USES)
def test_the_error_for_an_unknown_class_says_how_to_register_it(app, use):
    with pytest.raises(mqlite.MqliteError, match=r"mqlite\.register_type|after job"):
        passed(app, use, Fee(5), Fee)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ((Money,), "needs the functions"),
        ((Money(1), str, Money), "needs a class"),
        ((Paid, str, Paid), "without functions"),
        ((Decimal, str, Decimal), "standard type"),
        ((BaseModel,), "base of all models"),
        ((PaidRow, str, dict), "standard base"),
    ],
)
def test_a_registration_that_could_not_work_is_refused(arguments, cause):
    with pytest.raises(mqlite.InvalidArgument, match=cause):
        mqlite.register_type(*arguments)


def test_an_error_of_a_registered_function_does_not_show_the_value(app, registered):
    mqlite.register_type(Money, lambda money: "private", int)
    with pytest.raises(mqlite.InvalidArgument, match="decode function of Money") as raised:
        passed(app, "argument", Money(5), Money)
    assert "private" not in str(raised.value)


Cents = Annotated[Fee, PlainValidator(Fee), PlainSerializer(lambda fee: fee.cents)]


@pytest.mark.parametrize("use", ["argument", "result", "step", "child"])
@pytest.mark.parametrize(("value", "annotation"), [(Fee(5), Cents), ([Fee(5)], list[Cents])])
def test_an_annotation_may_name_pydantics_serializers(app, use, value, annotation):
    arrived, warning = passed(app, use, value, annotation)
    assert (repr(arrived), warning) == (repr(value), "")


@pytest.mark.parametrize("use", ["argument", "result", "step", "checkpoint"])
def test_numpys_scalars_arrive_as_numbers(app, use):
    value = {numpy.int64(1): [numpy.float32(0.5), numpy.bool_(True), numpy.float32("inf")]}
    assert repr(passed(app, use, value)) == repr(({1: [0.5, True, float("inf")]}, ""))


class Hero(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    name: str = sqlmodel.Field(max_length=5)
    fee: Decimal = Decimal(0)


def test_a_row_is_converted_and_an_expired_one_is_not_loaded(app):
    engine = sqlmodel.create_engine("sqlite://")
    Hero.metadata.create_all(engine)
    with sqlmodel.Session(engine) as session:
        session.add(hero := Hero(name="Ada", fee=Decimal("1.5")))
        session.flush()
        assert passed(app, "step", hero, Hero)[0].fee == Decimal("1.5")
        assert passed(app, "step", Hero(name="Augusta"), Hero)[0].name == "Augusta"
        session.commit()
        passed(app, "step", hero, Hero)
        assert not session.in_transaction()
    engine.dispose()
