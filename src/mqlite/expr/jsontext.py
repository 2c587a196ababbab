"""Parses JSON as Go does: all numbers are floats, and the last of duplicate keys wins.

The standard library parses valid input. Text that it rejects, or that is deeply nested, is parsed
again by a slower, non-recursive reader, which has Go's depth limit and error messages.
"""

from __future__ import annotations

import json
import math
import re
import sys
from itertools import accumulate
from typing import Any

from .budget import Budget
from .errors import EvaluationError
from .text import replace_invalid_utf8
from .values import Value

# Matches every escape sequence. Group 1 is set only for a surrogate without its partner, which Go
# replaces with U+FFFD.
_SURROGATE_ESCAPE = re.compile(
    r"\\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}"
    r"|(\\u[dD][89a-fA-F][0-9a-fA-F]{2})|\\."
)
# Matches everything except the brackets and braces that are outside strings.
_ALL_BUT_BRACKETS = re.compile(r'(?:"(?:[^"\\]++|\\.)*+"|[^"\[\]{}]++)++')
_DEPTH_CHANGES = {"[": 1, "{": 1, "]": -1, "}": -1}
# Text that is nested more deeply is parsed again by `_JsonReader`, which enforces Go's limit.
_MAX_STDLIB_DEPTH = 1000


def parse_json_with_go_errors(budget: Budget, text: str) -> Value:
    """Parses a JSON text. Raises EvaluationError with Go's message if it is invalid."""
    try:
        return parse_json(budget, text)
    except ValueError:
        return parse_json_without_recursion(budget, replace_invalid_utf8(text))


def parse_json(budget: Budget, text: str) -> Value:
    """Parses a JSON text, for callers that do not need Go's error message.

    If the text is invalid, this raises ValueError or EvaluationError. Unlike `parse_json_with_go_errors`, it does
    not parse the text a second time just to produce the message.
    """
    text = replace_invalid_utf8(text)
    if "\\u" in text:
        text = _SURROGATE_ESCAPE.sub(_replace_lone_surrogate, text)
    try:
        value = _DECODER.decode(text)
    except RecursionError:
        return parse_json_without_recursion(budget, text)
    # Since Python 3.12 the C decoder is not bound by the recursion limit, so it may accept nesting
    # that Go rejects.
    if sys.version_info >= (3, 12) and _is_deep(text):
        return parse_json_without_recursion(budget, text)
    return value


def _is_deep(text: str) -> bool:
    """Whether valid JSON is nested more than `_MAX_STDLIB_DEPTH` levels."""
    # A quick test first: each level needs an opening and a closing bracket.
    if len(text) <= 2 * _MAX_STDLIB_DEPTH or text.count("[") + text.count("{") <= _MAX_STDLIB_DEPTH:
        return False
    depth_changes = map(_DEPTH_CHANGES.__getitem__, _ALL_BUT_BRACKETS.sub("", text))
    return max(accumulate(depth_changes), default=0) > _MAX_STDLIB_DEPTH


def _replace_lone_surrogate(found: re.Match[str]) -> str:
    return "\\ufffd" if found[1] else found[0]


def _number(digits: str) -> float:
    value = float(digits)
    if math.isinf(value):
        raise EvaluationError(
            f"json: cannot unmarshal number {digits} into Go value of type float64"
        )
    return value


def _reject_nan_or_infinity(name: str) -> Any:
    raise ValueError(name)


_DECODER = json.JSONDecoder(
    parse_float=_number, parse_int=_number, parse_constant=_reject_nan_or_infinity
)

# -- the reader without recursion ---------------------------------------------------------

# Go's limit on nesting.
_MAX_DEPTH = 10_000
# The work charged for each value. This reader is about a hundred times slower than the standard
# library's.
_VALUE_COST = 8
_SPACE = re.compile(r"[ \t\n\r]*")
# `_STRING` and `_NUMBER` also match incomplete tokens, so that the reader can report where they go
# wrong.
_STRING = re.compile(r'"(?:[^"\\\x00-\x1f]|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4})*"?')
_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]*)?(?:(?<=[0-9])\.[0-9]*)?(?:(?<=[0-9])[eE][+-]?[0-9]*)?")
_KEYWORDS_BY_INITIAL = {"t": ("true", True), "f": ("false", False), "n": ("null", None)}


def parse_json_without_recursion(budget: Budget, text: str) -> Any:
    """Parses a JSON text with the non-recursive reader. Raises EvaluationError if it is invalid."""
    reader = _JsonReader(budget, text)
    value = reader.read()
    reader.skip_space()
    if reader.position < len(text):
        raise reader.unexpected("after top-level value")
    return value


class _JsonReader:
    def __init__(self, budget: Budget, text: str) -> None:
        self.budget = budget
        self.text = text
        self.position = 0

    def read(self) -> Any:
        """Reads one complete value, using an explicit stack instead of recursion."""
        # Each open container, with the key of its next value.
        open_containers: list[tuple[Any, str]] = []
        while True:
            self.budget.visit(_VALUE_COST)
            value = self.value()
            if isinstance(value, (list, dict)):
                if len(open_containers) >= _MAX_DEPTH:
                    raise EvaluationError("exceeded max depth")
                key = self.enter(value)
                if key is not None:
                    open_containers.append((value, key))
                    continue
            # The value is complete, so store it in the innermost container. If that container ends
            # here, it is itself a complete value for the next one. When no container is left, the
            # `else` branch returns the top-level value.
            while open_containers:
                container, key = open_containers.pop()
                next_key = self.store(container, key, value)
                if next_key is not None:
                    open_containers.append((container, next_key))
                    break
                value = container
            else:
                return value

    def enter(self, container: Any) -> str | None:
        """Starts reading a container after its opening bracket. Returns the first key ("" for an
        array), or None if the container is empty."""
        is_list = isinstance(container, list)
        if self.peek() == ("]" if is_list else "}"):
            self.position += 1
            return None
        return "" if is_list else self.key()

    def store(self, container: Any, key: str, value: Any) -> str | None:
        """Adds a value to its container. Returns the next key ("" for an array), or None at the
        container's end."""
        if isinstance(container, list):
            container.append(value)
            return "" if self.has_next_item("]", "after array element") else None
        container[key] = value
        return self.key() if self.has_next_item("}", "after object key:value pair") else None

    def has_next_item(self, closing: str, context: str) -> bool:
        """Consumes a comma or the closing bracket, and returns whether it was a comma."""
        char = self.peek()
        if char not in (",", closing):
            raise self.unexpected(context)
        self.position += 1
        return char == ","

    def key(self) -> str:
        if self.peek() != '"':
            raise self.unexpected("looking for beginning of object key string")
        key = self.string()
        if self.peek() != ":":
            raise self.unexpected("after object key")
        self.position += 1
        return key

    def value(self) -> Any:
        """Reads a scalar, or an opening bracket, for which it returns a new empty container."""
        char = self.peek()
        if char in ("[", "{"):
            self.position += 1
            return [] if char == "[" else {}
        if char == '"':
            return self.string()
        if char in _KEYWORDS_BY_INITIAL:
            return self.word(*_KEYWORDS_BY_INITIAL[char])
        if char and char in "-0123456789":
            return self.number()
        raise self.unexpected("looking for beginning of value")

    def string(self) -> str:
        found = _STRING.match(self.text, self.position)
        start, self.position = self.position, found.end() if found else self.position
        if self.position - start < 2 or self.text[self.position - 1] != '"':
            raise self.bad_string()
        try:
            value: str = json.loads(self.text[start : self.position])
        except ValueError:
            # The last quote that was matched is an escaped one, so it does not end the string.
            raise self.bad_string() from None
        return value

    def bad_string(self) -> EvaluationError:
        """Advances to the character that makes a string invalid, and returns the error for it."""
        if self.text[self.position : self.position + 1] != "\\":
            return self.unexpected("in string literal")
        self.position += 1
        if self.text[self.position : self.position + 1] != "u":
            return self.unexpected("in string escape code")
        self.position += 1
        while self.text[self.position : self.position + 1] in tuple("0123456789abcdefABCDEF"):
            self.position += 1
        return self.unexpected("in \\u hexadecimal character escape")

    def number(self) -> float:
        found = _NUMBER.match(self.text, self.position)
        digits = found.group() if found else ""
        self.position += len(digits)
        if digits == "-":
            raise self.unexpected("in numeric literal")
        if digits.endswith("."):
            raise self.unexpected("after decimal point in numeric literal")
        if digits[-1] in "eE+-":
            raise self.unexpected("in exponent of numeric literal")
        return _number(digits)

    def word(self, word: str, value: Any) -> Any:
        """Consumes the keyword `word` (true, false or null), and returns `value`."""
        for index, char in enumerate(word):
            if self.text[self.position : self.position + 1] != char:
                raise self.unexpected(f"in literal {word} (expecting {word[index]!r})")
            self.position += 1
        return value

    def skip_space(self) -> None:
        found = _SPACE.match(self.text, self.position)
        self.position = found.end() if found else self.position

    def peek(self) -> str:
        """Skips white space, and returns the next character without consuming it, or "" at the
        end."""
        self.skip_space()
        return self.text[self.position : self.position + 1]

    def unexpected(self, context: str) -> EvaluationError:
        """Returns the error for the current character. `context` is the end of Go's message."""
        char = self.text[self.position : self.position + 1]
        if not char:
            return EvaluationError("unexpected end of JSON input")
        shown = "'\"'" if char == '"' else repr(char)
        return EvaluationError(f"invalid character {shown} {context}")
