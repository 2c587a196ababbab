"""A step refuses a member of an enum that would come back as its value."""

from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar

import msgspec
import pydantic
import pytest

import mqlite
from mqlite import current_task

T = TypeVar("T")


class Risk(Enum):
    BLOCKED = "blocked"


class Status(StrEnum):
    PAID = "paid"


class Level(IntEnum):
    HIGH = 3


@dataclass
class Check:
    risk: Risk
    details: Any = None


class Report(msgspec.Struct):
    risk: Risk


class Model(pydantic.BaseModel):
    risk: Risk
    details: dict[str, Any] = {}


class Pair(NamedTuple):
    risk: Risk
    details: Any


class Row(TypedDict):
    risk: Risk
    details: Any


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


@dataclass
class Converting:
    risk: Any
    details: Any = field(default=None, compare=False)

    def __post_init__(self):
        self.risk = Risk(self.risk)


BLOCKED = Risk.BLOCKED
LOST = [
    (BLOCKED, Any),
    ({"risks": [BLOCKED]}, Any),
    ({BLOCKED: 1}, Any),
    ((Decimal(1), {BLOCKED}), Any),
    (Check(BLOCKED), Any),
    (Report(BLOCKED), Any),
    (Model(risk=BLOCKED), Any),
    ({"risk": BLOCKED}, dict | None),
    (Check(BLOCKED, BLOCKED), Check),
    (Pair(BLOCKED, BLOCKED), Pair),
    (Model(risk=BLOCKED, details={"risk": BLOCKED}), Model),
    (Page(items=[BLOCKED]), Page),
    (Check("blocked", BLOCKED), Check),
    (BLOCKED, Annotated[Any, "risk"]),
    (Converting(BLOCKED, BLOCKED), Converting),
]
KEPT = [
    (Page(items=[Model(risk=BLOCKED)]), Page[Model]),
    (Converting("blocked"), Converting),
    (Page(items=[Model(risk=BLOCKED, details={"sum": Decimal(1)})]), Page[Model]),
    (BLOCKED, Risk),
    (BLOCKED, Risk | None),
    ({BLOCKED: Decimal(1)}, dict[Risk, Any]),
    ([Status.PAID, Level.HIGH, Decimal(1)], Any),
    ([Check(BLOCKED, Decimal(1))] * 500, list[Check]),
    (Pair(BLOCKED, Decimal(1)), Pair),
    ({"risk": BLOCKED, "details": Decimal(1)}, Row),
    (Model(risk=BLOCKED, details={"status": Status.PAID}), Model),
]


def returning(value, annotation, calls):
    def check():
        calls.append("check")
        return value

    check.__annotations__["return"] = annotation
    return check


@pytest.mark.parametrize(("value", "annotation"), LOST)
def test_a_lost_member_fails_the_job_without_a_retry_or_fallback(app, value, annotation):
    calls = []

    @app.task
    def deliver():
        try:
            current_task().step("check", returning(value, annotation, calls))
        except Exception:
            calls.append("fallback")

    with pytest.raises(mqlite.InvalidResult, match=r"step 'check' .* annotate .*Risk"):
        deliver.enqueue().result()
    assert calls == ["check"]


@pytest.mark.parametrize("annotation", [Literal[BLOCKED], list[Risk | str], "OnlyForTyping"])
def test_the_error_says_that_an_annotation_cannot_be_used(app, annotation):
    @app.task
    def deliver():
        current_task().step("check", returning(BLOCKED, annotation, []))

    with pytest.raises(mqlite.InvalidResult, match="cannot be decoded to the function's return"):
        deliver.enqueue().result()


@pytest.mark.parametrize(("value", "annotation"), KEPT)
def test_a_member_that_comes_back_equal_is_stored(app, value, annotation):
    @app.task
    def deliver():
        return current_task().step("check", returning(value, annotation, [])) == value

    assert deliver.enqueue().result() is True


def test_an_async_job_continues_once_its_step_is_annotated(app):
    annotations = [Risk, Any]

    @app.task
    async def deliver():
        check = returning(BLOCKED, annotations.pop(), [])
        return await current_task().astep("check", check) is BLOCKED

    job = deliver.enqueue()
    with pytest.raises(mqlite.InvalidResult, match="-> Risk"):
        job.result()
    job.retry()
    assert job.result() is True
