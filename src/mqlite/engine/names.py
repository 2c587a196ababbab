"""Validates names and other simple arguments, and derives index keys from long ids."""

from __future__ import annotations

from typing import Final

from mqlite.errors import InvalidArgument
from mqlite.runtime.lazy_imports import hashlib
from mqlite.runtime.quoting import quote_value
from mqlite.types.limits import MAX_NAME_BYTES

MAX_INDEXED_CHARS: Final = 255
"""The longest id, in characters, that is stored in an index unchanged."""


def index_key_of(id_: str) -> str:
    """Returns the form in which an id from the application is stored in an index: the id itself, or
    its digest if it is long. A long id might not fit, because an entry of a PostgreSQL index can
    hold only about 2,700 bytes."""
    return (
        id_
        if len(id_) <= MAX_INDEXED_CHARS
        else f"sha256:{hashlib.sha256(id_.encode()).hexdigest()}"
    )


def possible_index_keys(id_: str) -> tuple[str, ...]:
    """Returns the keys under which an id may be stored. Old versions (up to migration 2) stored a
    long id unchanged."""
    return (id_,) if len(id_) <= MAX_INDEXED_CHARS else (index_key_of(id_), id_)


def check_name(name: str, field: str = "name") -> None:
    """Raises InvalidArgument, naming `field`, unless the name is 1 to 255 bytes of UTF-8 without
    control characters."""
    # Accept the usual kind of name quickly, without the slower checks below.
    if (
        type(name) is str
        and name.isascii()
        and name.isprintable()
        and 0 < len(name) <= MAX_NAME_BYTES
    ):
        return
    check_nonempty_text(name, field)
    if len(name.encode()) > MAX_NAME_BYTES:
        raise InvalidArgument(f"{field} must be 1 to {MAX_NAME_BYTES} bytes of UTF-8")
    if any(ord(char) < 0x20 or 0x7F <= ord(char) < 0xA0 for char in name):
        raise InvalidArgument(f"{field} must not contain control characters")


def check_nonempty_text(name: str, field: str = "queue") -> None:
    """Raises InvalidArgument unless the name is non-empty, valid text. This is the check for a name
    that is only looked up."""
    if not isinstance(name, str):
        raise InvalidArgument(f"{field} must be text, got {type(name).__name__}")
    if not name:
        raise InvalidArgument(f"{field} must not be empty")
    if name.isascii():
        return
    try:
        name.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(f"{field} must be valid Unicode text") from None


def check_choice(field: str, value: str, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise InvalidArgument(
            f"{field} must be one of {', '.join(choices)}; got {quote_value(value)}"
        )


def check_range(field: str, value: int, low: int, high: int) -> None:
    if not low <= value <= high:
        raise InvalidArgument(f"{field} must be {low} to {high}, got {value}")
