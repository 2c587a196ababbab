"""Helpers for the strings of filter expressions. As in Go, these are bytes, normally in UTF-8.

A string is held as a Python `str`, in which each invalid byte is a surrogate, as with the
`surrogateescape` error handler.
"""

from __future__ import annotations

import re
from typing import Any

# Unicode's White_Space characters. `str.isspace` differs: it also accepts U+001C to U+001F.
WHITE_SPACE = (
    "\t\n\v\f\r \x85\xa0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a"
    "\u2028\u2029\u202f\u205f\u3000"
)

_LONE_SURROGATE = re.compile("[\ud800-\udfff]")


def encode_go_string(text: str) -> bytes:
    """Returns the bytes that a string represents."""
    try:
        return text.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        # The caller passed a surrogate that does not represent a byte.
        return replace_invalid_utf8(text).encode()


def decode_go_string(data: bytes) -> str:
    """Returns the string that represents these bytes."""
    return data.decode("utf-8", "surrogateescape")


def redecode_utf8(text: str) -> str:
    """Normalizes a string after a concatenation, in which two invalid byte sequences may have
    combined into a valid character."""
    return decode_go_string(encode_go_string(text)) if has_invalid_utf8(text) else text


def replace_invalid_utf8(text: str) -> str:
    """Replaces each invalid byte with U+FFFD."""
    return text if text.isascii() else _LONE_SURROGATE.sub("\ufffd", text)


def has_invalid_utf8(text: str) -> bool:
    if text.isascii():
        return False
    try:
        text.encode()
    except UnicodeEncodeError:
        return True
    return False


def to_bytes_if_any_invalid(*texts: str) -> Any:
    """Returns the strings in a form in which Python's search methods give Go's bytewise results.

    Valid UTF-8 can only match at character boundaries, so valid strings are returned unchanged. If
    any string has invalid UTF-8, all are converted to bytes.
    """
    if any(map(has_invalid_utf8, texts)):
        return tuple(map(encode_go_string, texts))
    return texts


def byte_offset(text: str, index: int) -> int:
    """Converts a character index to a byte offset."""
    return index if text.isascii() else len(encode_go_string(text[:index]))


def is_identifier_char(char: str) -> bool:
    """Whether a character may be in an identifier: a letter (L*), a decimal digit (Nd), _ or $."""
    return char.isalpha() or char.isdecimal() or char in "_$"
