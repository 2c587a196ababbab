"""Values of generated classes arrive as they were sent."""

import dataclasses
import enum
import random
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import reduce
from itertools import count
from operator import or_
from typing import Any
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

from support import seeds
from tasks.passing import USES, passed

SCALARS = {
    int: lambda rng: rng.randrange(-5, 5),
    str: lambda rng: rng.choice(["", "1", "text", "ü"]),
    bool: lambda rng: rng.random() < 0.5,
    float: lambda rng: rng.random(),
    Decimal: lambda rng: Decimal(rng.randrange(999)) / 100,
    UUID: lambda rng: UUID(int=rng.getrandbits(128)),
    datetime: lambda rng: datetime(2030, 1, 1, tzinfo=UTC) + timedelta(rng.random()),
}
numbers = count()


class Generator:
    """Makes annotations, each with a function that makes its values. All classes are of one library."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.library = self.rng.choice(["dataclass", "attrs", "struct", "model"])

    def annotation(self, depth, *, is_top=False):
        rng = self.rng
        kinds = ["scalar", "enum", "any"] * (not is_top) + ["object"] * (depth > 0)
        kinds += ["list", "dict"] * (depth > is_top)
        kind = rng.choice(kinds)
        if kind == "scalar":
            cls = rng.choice([*SCALARS])
            return cls, lambda: SCALARS[cls](rng)
        if kind == "enum":
            members = rng.choice([{"A": 1, "B": 2}, {"A": "a", "B": "b"}])
            cls = enum.Enum(f"Enum{next(numbers)}", members, module=__name__)
            return cls, lambda: rng.choice([*cls])
        if kind == "any":
            return Any, lambda: rng.choice([*SCALARS.values()])(rng)
        if kind == "object":
            return self.family(depth, is_top)
        inner, make = self.annotation(depth - 1, is_top=is_top)
        if kind == "list":
            return list[inner], lambda: [make() for _ in range(rng.randrange(4))]
        return dict[str, inner], lambda: {key: make() for key in rng.sample("abcd", 2)}

    def family(self, depth, may_be_union):
        """Returns a class, or a union of classes with similar fields. A value may be a subclass."""
        rng = self.rng
        shared = {"id": self.annotation(depth - 1)}
        size = rng.randint(1, 3) if may_be_union and self.library == "dataclass" else 1
        size = rng.randint(1, 3) if self.library == "model" else size
        bases = [self.define(None, shared | self.fields(depth)) for _ in range(size)]
        subclasses = [self.define(base, self.fields(depth)) for base in bases]
        annotation = reduce(or_, [cls for cls, _ in bases] + [None] * rng.randrange(2))

        def make():
            cls, fields = rng.choice(bases + subclasses)
            return cls(**{name: make_part() for name, (_, make_part) in fields.items()})

        return annotation, make

    def fields(self, depth):
        names = [f"field{next(numbers)}" for _ in range(self.rng.randrange(3))]
        return {name: self.annotation(depth - 1) for name in names}

    def define(self, base, fields):
        name, (parent, inherited) = f"Class{next(numbers)}", base or (None, {})
        types, bases = {key: each[0] for key, each in fields.items()}, (parent,) if parent else ()
        if self.library == "model":
            declared = {key: (as_any(each), ...) for key, each in types.items()}
            cls = pydantic.create_model(name, __base__=parent, __module__=__name__, **declared)
        elif self.library == "struct":
            cls = msgspec.defstruct(name, types.items(), bases=bases or None, module=__name__)
        else:
            decorate = attrs.define if self.library == "attrs" else dataclasses.dataclass
            cls = decorate(type(name, bases, {"__annotations__": types, "__module__": __name__}))
        return cls, inherited | fields


def as_any(annotation):
    """Lets pydantic write the fields of subclasses."""
    return pydantic.SerializeAsAny[annotation] if "Class" in repr(annotation) else annotation


@pytest.mark.costly
def test_generated_values_arrive_equal(app):
    seed = seeds.choose("MQLITE_VALUES_SEED")
    for number in range(30):
        generator = Generator(f"{seed} {number}")
        annotation, make = generator.annotation(3, is_top=True)
        for use in USES:
            value = make()
            assert passed(app, use, value, annotation) == (value, ""), (number, use, annotation)
