"""Stands in for the parts of an exception that cannot be rebuilt."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NoReturn

NOT_STORED: Final = "<not stored>"
is_muted: Final = ContextVar("mqlite placeholders muted", default=False)


@contextmanager
def muted() -> Generator[None]:
    """Marks mqlite's own reads of a rebuilt exception, which are no reason to call a step again."""
    token = is_muted.set(True)
    try:
        yield
    finally:
        is_muted.reset(token)


class UnstoredValue:
    """Stands for a value that was not stored. Any use beyond what is `known` calls `on_use`."""

    def __init__(self, on_use: Callable[[str], None], known: dict[str, Any], path: str) -> None:
        self._path = path
        self._on_use = on_use
        self._known = known

    def _use(self, *_: Any, **__: Any) -> NoReturn:
        self._use_part(self._path)

    def _use_part(self, path: str) -> NoReturn:
        self._on_use(path)
        raise AttributeError("this part of a step's error was not stored")

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") and self._known.keys() & {"_class", "_url"}:
            raise AttributeError(name)  # Formatters probe texts and headers for such names.
        return self._known[name] if name in self._known else self._use_part(f"{self._path}.{name}")

    def __getattribute__(self, name: str) -> Any:
        if name == "__class__" and self._known.get("_class"):
            return self._known["_class"]
        if name in ("__class__", "__dict__"):  # `isinstance` and `vars` read them.
            self._on_use(self._path)
        return object.__getattribute__(self, name)

    def __repr__(self) -> str:
        if "_repr" not in self._known:
            self._known.get("_on_masked", self._on_use)(self._path)
        return str(self._known.get("_repr", NOT_STORED))

    def __bool__(self) -> bool:
        return bool(self._known["_is_true"] if "_is_true" in self._known else self._use())

    def __str__(self) -> str:
        if "_url" not in self._known:
            self._use()
        return f"{self._known['_url']}?{self!r}"

    def __format__(self, spec: str) -> str:
        return format(str(self), spec)

    def __getitem__(self, key: Any) -> Any:
        is_known = type(key) is str and key in self._known.get("_fields", ())
        return self._known[key] if is_known else self._use()


_OPERATORS: Final = "add sub mul matmul truediv floordiv mod divmod pow lshift rshift and xor or"
_PROTOCOLS: Final = (
    "len iter next reversed contains setitem delitem delattr dir call enter exit aenter aexit await"
    " aiter anext eq lt le gt ge hash bytes buffer int float complex index round trunc floor ceil"
    " neg pos abs invert fspath reduce_ex instancecheck subclasscheck"
)
# Python looks these methods up on the class, so `__getattr__` does not see them.
for _name in f"{_PROTOCOLS} {_OPERATORS} r{_OPERATORS.replace(' ', ' r')}".split():
    setattr(UnstoredValue, f"__{_name}__", UnstoredValue._use)


class StoredHeaders(UnstoredValue):
    """Stands for a response's headers, whose pairs are known as `_headers`."""

    get = Mapping.get
    keys = Mapping.keys

    def items(self) -> list[tuple[str, Any]]:
        return [*self._headers]

    def __repr__(self) -> str:
        text = super().__repr__()
        return text if "_repr" in self._known else repr(dict(self._headers))

    __str__ = __repr__

    def __len__(self) -> int:
        return len(self._headers)

    def __iter__(self) -> Iterator[str]:
        return (name for name, _ in self._headers)

    def __contains__(self, name: str) -> bool:
        return any(each.lower() == name.lower() for each in self)

    def __getitem__(self, name: str) -> Any:
        for each, value in self._headers:
            if each.lower() == name.lower():
                return value
        raise KeyError(name)
