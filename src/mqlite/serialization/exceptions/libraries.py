"""Handles the common errors whose data is not in attributes, but in an extension or a socket."""

from __future__ import annotations

import sys
from collections.abc import Callable
from string import ascii_letters
from types import SimpleNamespace
from typing import Any, Final

import msgspec

from mqlite.serialization.exceptions import credentials
from mqlite.serialization.exceptions.classes import has_base

PYDANTIC_ERROR: Final = "pydantic_core._pydantic_core:ValidationError"
PSYCOPG2_ERROR: Final = "psycopg2:Error"
_URLLIB_ERROR: Final = "urllib.error:HTTPError"


def is_lazy_text(cls: type) -> bool:
    """Whether this is one of Django's messages, which are translated when they are read."""
    return cls.__name__ == "__proxy__" and hasattr(cls, "casefold")


def without_caches(cls: type, attributes: dict[str, Any]) -> dict[str, Any]:
    """Drops cached hashes, which are wrong in another process."""
    if cls.__module__.startswith("pathlib"):
        attributes.pop("_hash", None)
    elif cls.__module__.startswith("yarl"):
        attributes["_cache"] = {}
    return attributes


def postgres_fields_of(value: Any) -> dict[int, bytes]:
    """Returns what psycopg's `diag` reads from a result. Each field's code is a letter."""
    if type(value).__name__ != "PGresult":
        return {}
    fields = {code: value.error_field(code) for code in ascii_letters.encode()}
    return {code: field for code, field in fields.items() if field is not None}


def native_state_of(error: Any) -> Any:
    """Returns what an extension's exception holds besides its attributes, or None."""
    if has_base(type(error), PSYCOPG2_ERROR):
        names = (name for name in dir(error.diag) if not name.startswith("_"))
        return SimpleNamespace(**{name: getattr(error.diag, name) for name in names})
    if not has_base(type(error), PYDANTIC_ERROR):
        return None
    hides_input = "input_value=" not in str(error)
    lines = error.errors()
    for line in lines:
        if hides_input or any(map(credentials.is_secret_name, line["loc"])):
            line["secret"] = line.pop("input")  # The encoder withholds a value of this name.
    return [error.title, lines, hides_input]


def new_pydantic_error(cls: Any, state: Any) -> Any:
    title, lines, hides_input = state
    for line in lines:
        line.setdefault("input", line.get("secret"))
        if "url" not in line:  # Only pydantic's own types of error have one.
            custom_error = sys.modules["pydantic_core"].PydanticCustomError
            line["type"] = custom_error(line["type"], line["msg"], line.get("ctx"))
    for input_type in ("python", "json"):
        error = cls.from_exception_data(title, lines, input_type, hides_input)
        if [line["msg"] for line in error.errors()] == [line["msg"] for line in lines]:
            return error
    raise ValueError("pydantic words these errors differently")


def record_body_when_read(error: Any, encoded: dict[str, Any], room: int) -> None:
    """Adds the body of urllib's error to `encoded` once the handler reads it. Reading it here could
    block a task that has no use for it."""
    if not has_base(type(error), _URLLIB_ERROR) or error.fp is None:
        return
    read_original = error.read

    def read(*args: Any, **kwargs: Any) -> Any:
        body = read_original(*args, **kwargs)
        is_whole = type(body) is bytes and not args and not kwargs
        fits = is_whole and len(msgspec.json.encode(body.decode("latin-1"))) < room
        encoded.setdefault("body", body.decode("latin-1") if fits else None)
        return body

    error.read = read


def replay_body(error: Any, body: str | None, placeholder: Callable[[dict[str, Any]], Any]) -> None:
    """Lets a handler close urllib's rebuilt error, and read the body that was recorded."""
    if not has_base(type(error), _URLLIB_ERROR) or vars(error).get("fp") is None:
        return
    unread = [body]

    def read(*args: Any, **kwargs: Any) -> Any:
        if args or kwargs or body is None:
            return placeholder({}).read()
        return str(unread.pop()).encode("latin-1") if unread else b""

    vars(error).update(
        read=read, close=lambda: None, fp=placeholder({"closed": False, "_is_true": True})
    )
