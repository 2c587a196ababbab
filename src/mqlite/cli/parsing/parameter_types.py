"""The click types that convert and validate the values of options and arguments."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

import click

from mqlite.cli.parsing.parameters import parameter_label
from mqlite.cli.streams import CommandError
from mqlite.durations import parse_duration
from mqlite.types.integers import MAX_INT64

T = TypeVar("T")

if TYPE_CHECKING:
    from click import ParamType as _ParamType
else:

    class _ParamType(click.ParamType, Generic[T]):
        """Before click 8.4, `ParamType` takes no type argument."""


class Integer(_ParamType[int]):
    """An integer within a range. A non-number is a usage error (exit code 2), while a number out of
    range is a CommandError (exit code 1) that names the range."""

    name = "n"

    def __init__(self, minimum: int, maximum: int = MAX_INT64) -> None:
        self.minimum = minimum
        self.maximum = maximum

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            number = int(value)
        except ValueError:
            self.fail(f"{value!r} is not an integer", param)
        return self._enforce_range(number, param)

    def _enforce_range(self, number: int, param: click.Parameter | None) -> int:
        if self.minimum <= number <= self.maximum:
            return number
        # The default maximum is huge, so mention it only if the number exceeds it.
        only_minimum_matters = self.maximum == MAX_INT64 and number < self.minimum
        bounds = (
            f"{self.minimum} or more"
            if only_minimum_matters
            else f"{self.minimum} to {self.maximum}"
        )
        raise CommandError(f"{parameter_label(param)} must be {bounds}, got {number}")


class ClampedInteger(Integer):
    """An integer that is clamped to its range instead of rejected, because existing scripts rely on
    that."""

    def _enforce_range(self, number: int, param: click.Parameter | None) -> int:
        return min(max(number, self.minimum), self.maximum)


class OneOf(_ParamType[str | None]):
    """One of a fixed set of words. An empty value counts as not given."""

    name = "word"

    def __init__(self, *words: str) -> None:
        self.words = words

    def convert(
        self, value: str, param: click.Parameter | None, ctx: click.Context | None
    ) -> str | None:
        if value and value not in self.words:
            accepted = ", ".join(self.words[:-1]) + f" or {self.words[-1]}"
            raise CommandError(f"{parameter_label(param)} must be {accepted}, got {value!r}")
        return value or None


class CaseInsensitiveOneOf(OneOf):
    def convert(
        self, value: str, param: click.Parameter | None, ctx: click.Context | None
    ) -> str | None:
        return super().convert(value.lower(), param, ctx)


class DurationText(_ParamType[str]):
    """A duration in Go's syntax, plus the units `d` and `w`. It is validated, but stays a
    string."""

    name = "duration"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            parse_duration(value)
        except ValueError:
            self.fail(f"{value!r} is not a duration such as 500ms, 30s, 1h30m, 7d or 2w", param)
        return value


POSITIVE_INTEGER: Final = Integer(1)
DURATION: Final = DurationText()


def parse_seq_numbers(text: str) -> list[int]:
    """Parses comma-separated positive integers, skipping empty items."""
    pieces = [piece.strip() for piece in text.split(",") if piece.strip()]
    for piece in pieces:
        if not re.fullmatch("[0-9]{1,19}", piece) or int(piece) == 0:
            raise CommandError(f"--seq takes positive sequence numbers, got {piece!r}")
    if not pieces:
        raise CommandError("--seq needs sequence numbers, such as 42,57")
    return [int(piece) for piece in pieces]
