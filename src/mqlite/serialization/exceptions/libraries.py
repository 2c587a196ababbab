"""Handles the common errors that need more than their class's name and their attributes."""

from __future__ import annotations

import sys
from collections.abc import Callable
from string import ascii_letters
from types import SimpleNamespace
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

import msgspec

from mqlite.serialization.exceptions import credentials
from mqlite.serialization.exceptions.classes import globals_of, has_base

PYDANTIC_ERROR: Final = "pydantic_core._pydantic_core:ValidationError"
PSYCOPG2_ERROR: Final = "psycopg2:Error"
_URLLIB_ERROR: Final = "urllib.error:HTTPError"
_BOTO_MODULE: Final = "botocore.errorfactory"
_rebuilt_boto_errors: Final[WeakKeyDictionary[Exception, tuple[str, str]]] = WeakKeyDictionary()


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


def boto_service_of(cls: type) -> str:
    """Returns the name of the class of `client.exceptions` that has this error class, or ""."""
    base = cls.__module__ == _BOTO_MODULE and globals_of(_BOTO_MODULE)["BaseClientExceptions"]
    services = base.__subclasses__() if base else ()
    return next((each.__name__ for each in services if vars(each).get(cls.__name__) is cls), "")


def follow_boto_classes(error: Exception, class_name: str, service: str) -> None:
    """Makes a rebuilt error match its service's class in every boto3 session. A session creates
    that class on first use, which may be the `except` clause that tests this error."""
    module, _, name = class_name.partition(":")
    if module == _BOTO_MODULE and (base := globals_of(module).get("BaseClientExceptions")):
        _rebuilt_boto_errors[error] = service, name
        base.__init_subclass__ = classmethod(lambda _: _match_boto_classes(base))
        _match_boto_classes(base, [ref(error)])


def _match_boto_classes(base: Any, errors: list[ref[Exception]] | None = None) -> None:
    for error in (e for each in errors or _rebuilt_boto_errors.keyrefs() if (e := each())):
        service, name = _rebuilt_boto_errors[error]  # Releases up to 0.5.0 stored no service.
        services = [cls for cls in base.__subclasses__() if service in (cls.__name__, "")]
        bases = [cls for each in services if isinstance(cls := vars(each).get(name), type)]
        if len(bases) != 1:
            names = {"__module__": _BOTO_MODULE, "_mqlite_rebuilt": True}
            bases = [type(name, (*bases, base.ClientError), names)]
        error.__class__ = bases[0]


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
