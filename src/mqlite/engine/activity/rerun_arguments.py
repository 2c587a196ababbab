"""Builds a rerun's body from the arguments that the original job shows, once its message is gone.

Those arguments may be cut, masked or missing. A rerun must not silently run with other values than
the original had, so the caller has to supply whatever is lost.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Final, NamedTuple

import msgspec

from mqlite.errors import InvalidArgument
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.runtime.quoting import quote_name
from mqlite.serialization.secret_values import MASK, has_marked_secret, mask_secrets
from mqlite.types.jobs import MAX_ARGUMENT_BYTES

_MASKED: Final = msgspec.Raw(msgspec.json.encode(MASK))
_PLACEHOLDER: Final = msgspec.Raw(b"null")
"""Holds the position of a lost argument. The worker puts the named value there."""
_BOUNDARY: Final = lazy_regex(rb"(?=,)|(?<=[\[{])")
_NEXT_NAME: Final = lazy_regex(rb',?\s*"(\w+)"\s*:')


class _Call(msgspec.Struct, omit_defaults=True):
    args: list[msgspec.Raw] = []
    kwargs: dict[str, msgspec.Raw] = {}


class RestoredBody(NamedTuple):
    """A body that only lacks the caller's corrections."""

    body: bytes
    secret: set[str] = set()
    """The names of the arguments that must stay masked."""
    warning: str = ""
    supplied: set[str] = set()
    """The names in the caller's `kwargs` whose old values are lost."""


def names_next_to_positions(body: bytes) -> list[str]:
    """Returns the named arguments of a call that also has positional ones. Any of them may replace
    a positional one, and `UPDATED_PROPERTY`, which says so, was deleted with the message."""
    with suppress(ValueError, RecursionError):
        call = msgspec.json.decode(body, type=_Call)
        return [name for name in call.kwargs if call.args and name.isidentifier()]
    return []


def restore(
    job_id: str,
    stored: bytes | None,
    whole: bytes | None,
    given: Collection[str],
    parameters: Sequence[str] | None,
) -> RestoredBody:
    """Returns the body for a rerun, to which the caller's `kwargs` must still be applied.

    `stored` is the job's column `arguments`, and `whole` the body that `keep_workflow` has kept.
    `given` has the names in the caller's `kwargs`. `parameters` is the task's signature, such as
    `["a", "/", "b", "*rest"]`, or None if the caller does not know the task.

    Raises InvalidArgument if `given` lacks a lost argument, or if a name cannot supply one.
    """
    stored, is_whole = _choose_fullest_copy(stored, whole)
    has_secret = has_marked_secret(stored or b"")
    if stored is not None and is_whole and not has_secret:
        return RestoredBody(stored)

    call = _IncompleteCall(job_id, stored, parameters)
    secret: set[str] = set()
    if has_secret:
        secret = call.require_masked_arguments(given)
        call.replace_masks()
    if is_whole:
        return RestoredBody(call.encode(), secret, supplied=secret)

    call.require_missing_arguments(given)
    warning = call.check_unknown_arguments(given)
    call.fill_positional_only()
    return RestoredBody(call.encode(), secret, warning, secret | ({*given} - call.values.keys()))


def _choose_fullest_copy(stored: bytes | None, whole: bytes | None) -> tuple[bytes | None, bool]:
    """Returns the best copy of the job's body, and whether that copy is whole."""
    if stored is not None and len(stored) <= MAX_ARGUMENT_BYTES:
        return stored, True
    # Version 0.6 updated a job's arguments without their kept copy. So that copy counts only if it
    # still begins with the stored arguments.
    if whole and mask_secrets(whole).startswith(mask_secrets(stored or b"").rstrip()):
        return whole, True
    return stored, False


class _IncompleteCall:
    """A call that has lost some of its arguments.

    A *masked* argument is a secret, whose value a rerun does not take from the stored body. A
    *missing* argument lies at or behind the point where that body was cut. If the job has not kept
    its arguments, all of them are missing.
    """

    def __init__(self, job_id: str, stored: bytes | None, parameters: Sequence[str] | None) -> None:
        self._job_id = job_id
        self._knows_task = parameters is not None
        self._parameters = parameters or ()
        self._call, self._cut_name = _read_whole_arguments(mask_secrets(stored or b""))
        # The parameters before the first one with a star can be passed by position.
        without_slash = (each for each in self._parameters if each != "/")
        self._positional = [*takewhile(str.isidentifier, without_slash)]
        self.values = dict(zip(self._positional, self._call.args, strict=False)) | self._call.kwargs
        """The stored value or mask of each argument whose name is known."""
        if stored is None:
            self._loss, self._advice = "not kept", ""
        else:
            self._loss = f"cut after {MAX_ARGUMENT_BYTES} bytes"
            self._advice = ". A task with keep_workflow=True keeps them whole"

    def require_masked_arguments(self, given: Collection[str]) -> set[str]:
        """Raises InvalidArgument unless the caller supplies every masked argument. Returns the
        names that must stay masked in the rerun."""
        masked = [name for name, value in self.values.items() if value == _MASKED]
        _require(self._job_id, "masked", masked, given)
        args, first_unnamed = self._call.args, len(self._positional)
        if _MASKED in args[first_unnamed:]:
            raise InvalidArgument(
                f"job {self._job_id!r} has a masked argument at position"
                f" {args.index(_MASKED, first_unnamed) + 1}, whose name is not known here;"
                " rerun it from a process that declares its task, or enqueue it again"
            )
        # A name that the job did not show might be that of a secret too.
        return {*masked} | ({*given} - self.values.keys())

    def require_missing_arguments(self, given: Collection[str]) -> None:
        """Raises InvalidArgument unless the caller supplies the argument at which the body was cut,
        and every named parameter that has no stored value."""
        variadic = [each for each in self._parameters if each.startswith("*") and each != "*"]
        # A body has its positional values first, so they are complete if a named one follows them.
        has_all_positional = self._cut_name or self._call.kwargs
        if variadic and not variadic[0].startswith("**") and not has_all_positional:
            raise InvalidArgument(
                f"the values of {variadic[0]} of job {self._job_id!r} were {self._loss}, and kwargs"
                f" cannot supply them; enqueue it again{self._advice}"
            )
        missing = [self._cut_name] if self._cut_name else []
        missing += [name for name in _named(self._parameters) if name not in self.values]
        _require(self._job_id, self._loss + self._advice, [*dict.fromkeys(missing)], given)

    def check_unknown_arguments(self, given: Collection[str]) -> str:
        """Returns a warning if arguments with unknown names may be missing, because the task is
        unknown or takes `**kwargs`. Raises InvalidArgument instead if the caller supplies none."""
        if self._knows_task and not any(each.startswith("**") for each in self._parameters):
            return ""
        problem = f"the arguments of job {self._job_id!r} were {self._loss}"
        if not given:
            raise InvalidArgument(
                f"{problem}; pass them in kwargs, or enqueue it again{self._advice}"
            )
        return f"{problem}, so the new job lacks any lost one that kwargs has omitted"

    def replace_masks(self) -> None:
        """Gives each masked positional argument a placeholder."""
        self._call.args = [_PLACEHOLDER if each == _MASKED else each for each in self._call.args]

    def fill_positional_only(self) -> None:
        """Gives each missing positional-only argument a placeholder, because the worker cannot pass
        it to the task by name."""
        if "/" in self._parameters:
            missing_count = self._parameters.index("/") - len(self._call.args)
            self._call.args += [_PLACEHOLDER] * missing_count

    def encode(self) -> bytes:
        return msgspec.json.encode(self._call)


def _named(parameters: Sequence[str]) -> list[str]:
    return [each for each in parameters if each.isidentifier()]


def _require(job_id: str, loss: str, names: Sequence[str], given: Collection[str]) -> None:
    if missing := [name for name in names if name not in given]:
        raise InvalidArgument(
            f"job {job_id!r} needs {', '.join(map(quote_name, missing))} in kwargs to run again,"
            f" because its stored arguments were {loss}"
        )


def _read_whole_arguments(body: bytes) -> tuple[_Call, str]:
    """Returns the arguments that a possibly cut body has in full, and the name of the one at which
    it was cut, if that is known."""
    ends = [len(body), *reversed([match.start() for match in _BOUNDARY.finditer(body)])]
    for end in ends:
        # These endings fit only between two arguments. The last value may be half of a number, so
        # the body's own end gets none.
        for ending in (b"",) if end == len(body) else (b"}", b"]}", b"}}"):
            with suppress(ValueError, RecursionError):
                fields = msgspec.json.decode(body[:end] + ending, type=dict[str, msgspec.Raw])
                if fields.keys() & _Call.__struct_fields__:
                    name = _NEXT_NAME.match(body, end) if ending == b"}}" else None
                    call = msgspec.json.decode(body[:end] + ending, type=_Call)
                    return call, name[1].decode() if name else ""
    return _Call(), ""
