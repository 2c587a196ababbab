"""The lexer, which splits source text into tokens, and the parser's cursor over them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from math import isinf
from typing import NamedTuple

from mqlite.runtime.quoting import quote

from .errors import ExprSyntaxError
from .text import WHITE_SPACE, is_identifier_char
from .values import MAX_INT

IDENTIFIER = "Identifier"
NUMBER = "Number"
STRING = "String"
BYTES = "Bytes"
OPERATOR = "Operator"
BRACKET = "Bracket"
EOF = "EOF"

_WORD_OPERATORS = frozenset(
    ["in", "or", "and", "not", "matches", "contains", "startsWith", "endsWith", "let", "if", "else"]
)

_SPACE_AND_COMMENTS = re.compile(rf"(?:[{WHITE_SPACE}]|//[^\n]*|/\*.*?\*/)*", re.DOTALL)
# A hex, octal, binary or decimal number. This also matches some invalid ones, which `parse_number`
# rejects. A `.` that begins a range is not part of a number: `1..3`.
_NUMBER = re.compile(
    r"0[xX][0-9a-fA-F_]*(?:\.(?!\.)[0-9a-fA-F_]*)?"
    r"|0[oO][0-7_]*(?:\.(?!\.)[0-7_]*)?(?:[eE][+-]?[0-7_]*)?"
    r"|0[bB][01_]*(?:\.(?!\.)[01_]*)?(?:[eE][+-]?[01_]*)?"
    r"|(?:[0-9][0-9_]*(?:\.(?!\.)[0-9_]*)?|\.[0-9][0-9_]*)(?:[eE][+-]?[0-9_]*)?"
)
_OPERATOR = re.compile(r"\|\|?|\?[?.]?|::?|\.\.?|[&!=*<>][&=*]?|[-+/%^,;]|#+")


SQL_WORDS = frozenset(("AND", "OR", "NOT", "IN", "IS", "LIKE", "BETWEEN", "EXISTS", "NULL"))
NUMBER_HINT = "to compare text, such as a property, with a number, write int(...) around it"
SQL_STYLE_HINT = (
    "a filter is not SQL: write == for =, != for <>, && for AND, || for OR, ! for NOT, in [...] for"
    f" IN (...), nil for NULL, and startsWith or contains for LIKE; {NUMBER_HINT}"
)


class Token(NamedTuple):
    """One token; `offset` counts code points from the start of the source."""

    kind: str
    value: str
    offset: int
    payload: bytes = b""
    """The bytes of a bytes literal. For such a token, `value` is used only in error messages."""

    def __str__(self) -> str:
        return f"{self.kind}({quote(self.value)})" if self.value else self.kind


def is_blank(source: str) -> bool:
    """Returns whether the source is only white space. A comment does not count as blank."""
    return not source.strip(WHITE_SPACE)


def tokenize(source: str) -> Iterator[Token]:
    """Yields the tokens of a source, followed by an EOF token.

    Raises ExprSyntaxError on reaching an invalid character, number or literal. Tokens are produced
    lazily, so that a parse error earlier in the source is reported first.
    """
    offset = _skip_space_and_comments(source, 0)
    while offset < len(source):
        token, offset = _read_token(source, offset)
        yield token
        offset = _skip_space_and_comments(source, offset)
    # The end of the input is reported at its last character.
    yield Token(EOF, "", max(len(source) - 1, 0))


def _skip_space_and_comments(source: str, offset: int) -> int:
    found = _SPACE_AND_COMMENTS.match(source, offset)
    end = found.end() if found else offset
    if source.startswith("/*", end):
        raise ExprSyntaxError("unclosed comment", source, len(source))
    return end


def _read_token(source: str, start: int) -> tuple[Token, int]:
    """Returns the token that starts at an offset, and the offset after it."""
    char = source[start]
    if char in "\"'":
        text, end = read_quoted(source, start)
        return Token(STRING, text, start), end
    if char in "bB" and source[start + 1 : start + 2] in ('"', "'"):
        text, end = read_quoted(source, start + 1, as_bytes=True)
        # `text` has one character for each byte, and Latin-1 maps those characters back to the
        # bytes.
        value = text.encode("latin-1")
        return Token(BYTES, value.decode("utf-8", "replace"), start, value), end
    if char == "`":
        text, end = read_raw(source, start)
        return Token(STRING, text, start), end
    if number := _NUMBER.match(source, start):
        return _read_number(source, start, number.end())
    if is_identifier_char(char):
        return _read_word(source, start)
    if char in "()[]{}":
        return Token(BRACKET, char, start), start + 1
    if operator := _OPERATOR.match(source, start):
        return Token(OPERATOR, operator.group(), start), operator.end()
    shown = f" '{char}'" if char.isprintable() else ""
    raise ExprSyntaxError(f"unrecognized character: U+{ord(char):04X}{shown}", source, start)


def _read_number(source: str, start: int, end: int) -> tuple[Token, int]:
    if end < len(source) and is_identifier_char(source[end]):
        text = quote(source[start : end + 1])
        raise ExprSyntaxError(f"bad number syntax: {text}", source, end)
    return Token(NUMBER, source[start:end], start), end


def _read_word(source: str, start: int) -> tuple[Token, int]:
    end = start + 1
    while end < len(source) and is_identifier_char(source[end]):
        end += 1
    word = source[start:end]
    return Token(OPERATOR if word in _WORD_OPERATORS else IDENTIFIER, word, start), end


# -- literals -----------------------------------------------------------------------------

_SIMPLE_ESCAPES = {
    "a": "\a",
    "b": "\b",
    "f": "\f",
    "n": "\n",
    "r": "\r",
    "t": "\t",
    "v": "\v",
    "\\": "\\",
}
# The number of hex digits that follow each escape letter.
_HEX_DIGITS = {"x": 2, "u": 4, "U": 8}
# For each prefix of an integer: its base, and the name that error messages use.
_BASES = {"0x": (16, "hex"), "0o": (8, "octal"), "0b": (2, "binary")}


def parse_number(text: str) -> int | float:
    """Converts a number token to its value. Raises ValueError with Go's message if it is
    invalid."""
    digits = text.replace("_", "")
    prefix = digits[:2].lower()
    if prefix != "0x" and any(mark in digits for mark in ".eE"):
        return _float_value(digits)
    base, name = _BASES.get(prefix, (10, "integer"))
    try:
        value = int(digits, base)
    except ValueError:
        if digits.isdecimal():
            # The syntax is valid, so `int` has failed on Python's limit on the number of digits.
            raise _number_error(name, "ParseInt", digits, "value out of range") from None
        raise _number_error(name, "ParseInt", digits, "invalid syntax") from None
    if value > MAX_INT:
        raise _number_error(name, "ParseInt", digits, "value out of range")
    return value


def _float_value(digits: str) -> float:
    try:
        value = float(digits)
    except ValueError:
        raise _number_error("float", "ParseFloat", digits, "invalid syntax") from None
    if isinf(value):
        raise _number_error("float", "ParseFloat", digits, "value out of range")
    return value


def _number_error(name: str, function: str, digits: str, problem: str) -> ValueError:
    """Returns Go's error for an invalid number. `name` is the kind of literal, such as "hex", and
    `function` is the function of Go's `strconv` package that would have parsed it."""
    return ValueError(
        f"invalid {name} literal: strconv.{function}: parsing {quote(digits)}: {problem}"
    )


def read_raw(source: str, start: int) -> tuple[str, int]:
    """Reads the raw (backtick) string at an offset. Returns its value and the offset after it."""
    end = start + 1
    while True:
        end = source.find("`", end)
        if end < 0:
            raise ExprSyntaxError("literal not terminated", source, len(source))
        if not source.startswith("``", end):
            return source[start + 1 : end].replace("``", "`"), end + 1
        end += 2


def read_quoted(source: str, start: int, *, as_bytes: bool = False) -> tuple[str, int]:
    """Reads the quoted literal whose opening quote is at an offset. Returns its value and the
    offset after it.

    A bytes literal is returned with one character per byte.
    """
    return _QuotedReader(source, start, as_bytes).read()


class _QuotedReader:
    def __init__(self, source: str, start: int, as_bytes: bool) -> None:
        self.source = source
        self.quote = source[start]
        self.offset = start + 1
        """The offset of the next character to read."""
        self.as_bytes = as_bytes
        # Set by an escape that is well formed but out of range. As in Go, that error is reported at
        # the closing quote.
        self.has_bad_escape = False

    def read(self) -> tuple[str, int]:
        parts: list[str] = []
        while (char := self.peek()) != self.quote:
            if char in ("", "\n"):
                raise ExprSyntaxError("literal not terminated", self.source, self.offset)
            self.offset += 1
            parts.append(self.read_escape() if char == "\\" else self.plain_char(char))
        if self.has_bad_escape:
            raise ExprSyntaxError("unable to unescape string", self.source, self.offset)
        return "".join(parts), self.offset + 1

    def peek(self) -> str:
        return self.source[self.offset : self.offset + 1]

    def plain_char(self, char: str) -> str:
        """Returns the value of a character that is not escaped. In a bytes literal, that is one
        character for each of its UTF-8 bytes."""
        if char == "\r":
            return "\n"
        return char.encode().decode("latin-1") if self.as_bytes else char

    def read_escape(self) -> str:
        """Reads the escape sequence after a backslash, and returns its value."""
        char = self.peek()
        if char and char in _SIMPLE_ESCAPES:
            self.offset += 1
            return _SIMPLE_ESCAPES[char]
        if char == self.quote:
            self.offset += 1
            return char
        if char and char in "01234567":
            return self.escaped_char(self.read_digits(count=3, base=8), limit=0xFF)
        if char and char in "xuU":
            self.offset += 1
            if char == "u" and self.peek() == "{":
                return self.escaped_char(
                    self.read_braced_digits(), limit=0x10FFFF, valid_in_bytes=False
                )
            value = self.read_digits(_HEX_DIGITS[char], base=16)
            return self.escaped_char(value, limit=0x10FFFF, valid_in_bytes=char == "x")
        raise self.invalid_escape_error(self.offset)

    def read_digits(self, count: int, base: int) -> int:
        text = ""
        while len(text) < count:
            char = self.peek()
            if not _is_digit(char, base):
                raise self.invalid_escape_error(self.offset)
            text += char
            self.offset += 1
        return int(text, base)

    def read_braced_digits(self) -> int:
        """Reads the braces of a Unicode escape, with one to six hex digits, and returns the
        number."""
        self.offset += 1
        text = ""
        while (char := self.peek()) != "}":
            if not _is_digit(char, base=16) or len(text) == 6:
                # Go reports the position before the invalid character here.
                raise self.invalid_escape_error(self.offset - 1)
            text += char
            self.offset += 1
        if not text:
            raise self.invalid_escape_error(self.offset - 1)
        self.offset += 1
        return int(text, 16)

    def escaped_char(self, value: int, *, limit: int, valid_in_bytes: bool = True) -> str:
        """Returns the character for a numeric escape. Sets `has_bad_escape` if the value exceeds
        `limit`, or if a bytes literal does not allow this kind of escape."""
        if value > limit or (self.as_bytes and not valid_in_bytes):
            self.has_bad_escape = True
            return ""
        return "\ufffd" if 0xD800 <= value <= 0xDFFF else chr(value)

    def invalid_escape_error(self, offset: int) -> ExprSyntaxError:
        return ExprSyntaxError("invalid char escape", self.source, offset)


def _is_digit(char: str, base: int) -> bool:
    return char != "" and char in "0123456789abcdefABCDEF" and int(char, 16) < base


# -- the parser's cursor -------------------------------------------------------------------


class TokenCursor:
    """The parser's position in the tokens. All errors that it raises are ExprSyntaxError."""

    def __init__(self, source: str) -> None:
        self.source = source
        self.unread = tokenize(source)
        """The iterator over the tokens that the lexer has not produced yet."""
        self.tokens: list[Token] = []
        """The tokens that the lexer has produced so far."""
        self.position = 0
        """The index in `tokens` of the next token to consume."""

    @property
    def current(self) -> Token:
        """The next token. It is read on demand, so that errors are reported in source order."""
        if self.position == len(self.tokens):
            self.tokens.append(next(self.unread))
        return self.tokens[self.position]

    def advance(self) -> Token:
        """Consumes and returns the next token. Raises at the end of the input."""
        token = self.current
        if token.kind == EOF:
            raise self.error("unexpected end of expression")
        self.position += 1
        return token

    def next_is(self, kind: str, value: str) -> bool:
        """Returns whether the next token has this kind and value, without consuming it."""
        token = self.current
        return token.kind == kind and token.value == value

    def accept(self, kind: str, value: str) -> bool:
        """Consumes the next token if it has this kind and value, and returns whether it did."""
        is_match = self.next_is(kind, value)
        if is_match:
            self.position += 1
        return is_match

    def expect(self, kind: str, value: str | None = None) -> Token:
        """Consumes and returns the next token. Raises if the token does not have this kind, or if
        `value` is given and the token has a different one."""
        token = self.current
        if token.kind != kind or (value is not None and token.value != value):
            raise self.unexpected_token_error()
        self.position += 1
        return token

    def error(self, message: str, token: Token | None = None) -> ExprSyntaxError:
        """Returns an error at a token, by default the next one."""
        return ExprSyntaxError(message, self.source, (token or self.current).offset)

    def unexpected_token_error(self) -> ExprSyntaxError:
        token = self.current
        recent = self.tokens[max(self.position - 1, 0) : self.position + 1]
        text = "".join(each.value for each in recent if each.kind == OPERATOR)
        before = [each.value for each in self.tokens[: self.position][-3:-1]]
        is_sql = (
            token[:2] == (OPERATOR, "=")
            or text == "<>"
            or (token.value == "," and before == ["in", "("])
            or any(each.kind == IDENTIFIER and each.value.upper() in SQL_WORDS for each in recent)
        )
        error = self.error(f"unexpected token {token}")
        error.advice = SQL_STYLE_HINT if is_sql else None
        return error
