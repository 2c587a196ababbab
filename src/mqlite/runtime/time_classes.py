"""Handles the subclasses of `datetime`, `date` and `timedelta`, such as those of pendulum.

While freezegun runs, it also replaces the first two classes with its own in every module, including
msgspec's and ours. So this module finds the real ones through a class's bases.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any


def real_class_of(cls: Any) -> Any:
    """Returns the class of the module `datetime` from which this one derives, or None."""
    return next(
        (each for each in getattr(cls, "__mro__", ()) if each.__module__ == "datetime"), None
    )


def stands_for_real_class(cls: Any) -> bool:
    """Whether every instance of the real class counts as one of this class."""
    real = real_class_of(cls)
    return hasattr(real, "min") and isinstance(real.min, cls)


def to_real_class(value: Any) -> Any:
    if type(value).__module__ == "datetime":
        return value
    real = real_class_of(type(value))
    if isinstance(value, timedelta):
        # A subclass may redefine these attributes, as pendulum does for a negative duration.
        return real(
            *(vars(real)[name].__get__(value) for name in ("days", "seconds", "microseconds"))
        )
    day = value.year, value.month, value.day
    if not hasattr(value, "hour"):
        return real(*day)
    time = value.hour, value.minute, value.second, value.microsecond
    return real(*day, *time, value.tzinfo, fold=value.fold)
