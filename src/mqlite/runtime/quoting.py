"""Escapes untrusted text for one line of an error, a log or a terminal."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from mqlite.runtime.lazy_regex import lazy_regex

_UNSAFE_BUT_VALID_IN_JSON = lazy_regex(r"[\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
_ESCAPES = {
    '"': '\\"', "\\": "\\\\", "\a": "\\a", "\b": "\\b", "\f": "\\f",
    "\n": "\\n", "\r": "\\r", "\t": "\\t", "\v": "\\v",
}  # fmt: skip
_MAX_NAME_CHARS: Final = 1024
_MAX_VALUE_CHARS: Final = 200


def quote(text: str) -> str:
    """Returns the text in double quotes with Go's escapes, so that it is always one safe line. A
    lone surrogate that stands for a byte (`surrogateescape`) is shown as that byte."""
    parts: list[str] = []
    for char in text:
        if char in _ESCAPES:
            parts.append(_ESCAPES[char])
        elif char.isprintable():
            parts.append(char)
        elif ord(char) < 0x80:  # an ASCII control character
            parts.append(f"\\x{ord(char):02x}")
        elif 0xDC80 <= ord(char) <= 0xDCFF:  # a byte that `surrogateescape` stored as 0xDC00 + byte
            parts.append(f"\\x{ord(char) - 0xDC00:02x}")
        else:
            parts.append(f"\\u{ord(char):04x}" if ord(char) < 0x10000 else f"\\U{ord(char):08x}")
    return f'"{"".join(parts)}"'


def escape_to_one_line(text: str) -> str:
    """Replaces each line break and control character with a space."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else " " for char in text)


def safe_json(encoded: bytes) -> str:
    """Returns the same JSON, with escapes for the control characters, line separators and direction
    overrides that JSON allows unescaped."""
    return _UNSAFE_BUT_VALID_IN_JSON.sub(lambda match: f"\\u{ord(match[0]):04x}", encoded.decode())


def quote_name(name: str) -> str:
    """Returns a name's `repr` for an error. A text that is too long to be a name is cut."""
    return repr(name[:_MAX_NAME_CHARS]) + ("..." if len(name) > _MAX_NAME_CHARS else "")


def join_first(texts: Iterable[str], limit: int = 10) -> str:
    """Joins up to `limit` texts with commas, and says if there are more."""
    first = [*islice(texts, limit + 1)]
    return ", ".join(first[:limit]) + (", and more" if first[limit:] else "")


def quote_value(value: object) -> str:
    """Returns the beginning of a refused value's `repr`, for an error."""
    try:
        text = repr(value)
    except (ValueError, RecursionError):  # Python does not format a number of thousands of digits.
        return f"a huge {type(value).__name__}"
    return text[:_MAX_VALUE_CHARS] + ("..." if len(text) > _MAX_VALUE_CHARS else "")
