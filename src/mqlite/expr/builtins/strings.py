"""The builtin functions on strings. As in Go, strings are bytes; see `mqlite.expr.text`."""

from __future__ import annotations

from collections.abc import Callable
from itertools import dropwhile
from typing import Any, AnyStr

from mqlite.expr.arithmetic import to_int
from mqlite.expr.budget import MEMORY_BUDGET, Budget
from mqlite.expr.errors import EvaluationError
from mqlite.expr.text import (
    WHITE_SPACE,
    byte_offset,
    from_bytes,
    joined,
    replace_broken,
    searchable_forms,
)
from mqlite.expr.types import ARRAY, BOOL, INT, STRING, STRINGS
from mqlite.expr.values import NIL_STRINGS, Value, go_name, need_string

from .registry import builtin, signature

_ONE = signature(STRING, gives=STRING)
_TWO = signature(STRING, STRING, gives=STRING)

_SHORT = 64
"""The longest argument for `strip` and `rfind`, whose time can be the product of both lengths.
Longer arguments use a linear method."""

# Greek letters with an iota subscript. Go maps each to a single capital, but `str.upper` expands it
# to two characters.
_IOTA_CAPITALS = {
    **{code: code + 8 for start in (0x1F80, 0x1F90, 0x1FA0) for code in range(start, start + 8)},
    **{0x1FB3: 0x1FBC, 0x1FC3: 0x1FCC, 0x1FF3: 0x1FFC},
}


@builtin("trim", _ONE, _TWO)
def trim(budget: Budget, text: Value, chars: Value = WHITE_SPACE) -> str:
    """The text without white space, or without the given characters, at its ends."""
    text, chars = need_string(text), need_string(chars)
    budget.build(len(text))
    if len(chars) <= _SHORT:
        return str(text.strip(chars))
    budget.build(len(chars))
    unwanted = set(chars).__contains__
    rest = "".join(dropwhile(unwanted, text))
    return "".join(dropwhile(unwanted, reversed(rest)))[::-1]


def _without_end(name: str, remove: Callable[[Any, Any], str | bytes]) -> None:
    @builtin(name, _TWO, _ONE)
    def apply(budget: Budget, text: Value, end: Value = " ") -> str:
        whole, part = searchable_forms(need_string(text), need_string(end))
        budget.read(whole)
        return _text(remove(whole, part))


_without_end("trimPrefix", lambda text, prefix: text.removeprefix(prefix))
_without_end("trimSuffix", lambda text, suffix: text.removesuffix(suffix))


def _text(text: str | bytes) -> str:
    return from_bytes(text) if isinstance(text, bytes) else text


@builtin("upper", _ONE)
def upper(budget: Budget, text: Value) -> str:
    """The text in upper case, mapped one character at a time."""
    return _mapped(budget, need_string(text), str.upper, _upper)


@builtin("lower", _ONE)
def lower(budget: Budget, text: Value) -> str:
    """The text in lower case, mapped one character at a time."""
    return _mapped(budget, need_string(text), str.lower, _lower)


def _mapped(
    budget: Budget, text: str, whole: Callable[[str], str], one: Callable[[str], str]
) -> str:
    budget.build(len(text))
    if text.isascii():
        return whole(text)
    return "".join(map(one, replace_broken(text)))


def _upper(char: str) -> str:
    if ord(char) in _IOTA_CAPITALS:
        return chr(_IOTA_CAPITALS[ord(char)])
    capital = char.upper()
    return capital if len(capital) == 1 else char


def _lower(char: str) -> str:
    if char == "İ":
        return "i"
    small = char.lower()
    return small if len(small) == 1 else char


_SPLIT = (
    signature(STRING, STRING, gives=STRINGS),
    signature(STRING, STRING, INT, gives=STRINGS),
)


@builtin("split", *_SPLIT)
def split(budget: Budget, text: Value, separator: Value, count: Value = -1) -> Value:
    """The pieces of a text between separators."""
    return _split(budget, need_string(text), need_string(separator), to_int(count), keep=False)


@builtin("splitAfter", *_SPLIT)
def split_after(budget: Budget, text: Value, separator: Value, count: Value = -1) -> Value:
    """The pieces of a text, each with the separator after it."""
    return _split(budget, need_string(text), need_string(separator), to_int(count), keep=True)


def _split(budget: Budget, text: str, separator: str, count: int, *, keep: bool) -> Value:
    if count == 0:
        return NIL_STRINGS
    budget.read(text)
    if not separator:
        return _characters(budget, text, count)
    whole, part = searchable_forms(text, separator)
    budget.visit(whole.count(part) + 1)
    pieces = whole.split(part, count - 1 if count > 0 else -1)
    if keep:
        pieces[:-1] = [piece + part for piece in pieces[:-1]]
    return tuple(map(_text, pieces))


def _characters(budget: Budget, text: str, count: int) -> tuple[str, ...]:
    budget.visit(len(text))
    if count < 0 or count >= len(text):
        return tuple(text)
    return (*text[: count - 1], text[count - 1 :])


@builtin(
    "replace",
    signature(STRING, STRING, STRING, gives=STRING),
    signature(STRING, STRING, STRING, INT, gives=STRING),
)
def replace(budget: Budget, text: Value, old: Value, new: Value, count: Value = -1) -> str:
    """The text with the first `count` occurrences of `old` replaced, or all if `count` is
    negative."""
    text, old, new = need_string(text), need_string(old), need_string(new)
    limit = to_int(count)
    whole, part, other = searchable_forms(text, old, new)
    found = whole.count(part)
    replaced = found if limit < 0 else min(found, limit)
    budget.build(len(whole) + replaced * len(other))
    return joined(_text(whole.replace(part, other, replaced)))


@builtin("repeat", signature(STRING, INT, gives=STRING))
def repeat(budget: Budget, text: Value, count: Value) -> str:
    """The text repeated `count` times."""
    text, times = need_string(text), to_int(count)
    if times < 0:
        raise EvaluationError(
            f"invalid argument for repeat (expected positive integer, got {times})"
        )
    if times > MEMORY_BUDGET:
        raise EvaluationError("memory budget exceeded")
    budget.grow(byte_offset(text, len(text)) * times)
    return joined(text * times)


@builtin(
    "join",
    signature(ARRAY, STRING, gives=STRING),
    signature(STRINGS, STRING, gives=STRING),
    signature(ARRAY, gives=STRING),
    signature(STRINGS, gives=STRING),
)
def join(budget: Budget, parts: Value, separator: Value = "") -> str:
    """The strings of an array, joined by the separator."""
    separator = need_string(separator)
    if type(parts) is not tuple and not isinstance(parts, list):
        raise EvaluationError(f"invalid argument for join (type {go_name(parts)})")
    budget.visit(len(parts))
    strings = [need_string(part) for part in parts]
    budget.build(sum(map(len, strings)) + len(separator) * len(strings))
    return joined(separator.join(strings))


_POSITION = signature(STRING, STRING, gives=INT)


@builtin("indexOf", _POSITION)
def index_of(budget: Budget, text: Value, part: Value) -> int:
    """The byte offset of the first occurrence, or -1."""
    return _position(budget, need_string(text), need_string(part), last=False)


@builtin("lastIndexOf", _POSITION)
def last_index_of(budget: Budget, text: Value, part: Value) -> int:
    """The byte offset of the last occurrence, or -1."""
    return _position(budget, need_string(text), need_string(part), last=True)


def _position(budget: Budget, text: str, part: str, *, last: bool) -> int:
    budget.read(text)
    whole, wanted = searchable_forms(text, part)
    at = _find_last(whole, wanted) if last else whole.find(wanted)
    return byte_offset(text, at) if isinstance(whole, str) and at > 0 else at


def _find_last(text: AnyStr, part: AnyStr) -> int:
    if len(part) <= _SHORT:
        return text.rfind(part)
    from_end = text[::-1].find(part[::-1])
    return -1 if from_end < 0 else len(text) - len(part) - from_end


def _has_end(name: str, has: Callable[[Any, Any], bool]) -> None:
    @builtin(name, signature(STRING, STRING, gives=BOOL))
    def apply(budget: Budget, text: Value, end: Value) -> bool:
        whole, part = searchable_forms(need_string(text), need_string(end))
        budget.read(whole)
        return has(whole, part)


_has_end("hasPrefix", lambda text, prefix: text.startswith(prefix))
_has_end("hasSuffix", lambda text, suffix: text.endswith(suffix))
