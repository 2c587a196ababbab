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


def check_names(job_id: str, given: Collection[str], parameters: Sequence[str] | None) -> None:
    """Raises InvalidArgument for an argument that the task would not accept."""
    if parameters is not None and not any(each.startswith("**") for each in parameters):
        for name in sorted({*given} - {*_named(parameters)}):
            raise InvalidArgument(f"the task of job {job_id!r} has no parameter {quote_name(name)}")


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
    """`stored` is the job's column `arguments`, and `whole` the body that `keep_workflow` has kept.
    `given` has the names in the caller's `kwargs`. Raises InvalidArgument if those do not include every
    lost argument."""
    is_whole = stored is not None and len(stored) <= MAX_ARGUMENT_BYTES
    # Version 0.6 updates a job's arguments without their kept copy.
    if (
        whole
        and not is_whole
        and mask_secrets(whole).startswith(mask_secrets(stored or b"").rstrip())
    ):
        stored, is_whole = whole, True
    has_secret = has_marked_secret(stored or b"")
    if stored is not None and is_whole and not has_secret:
        return RestoredBody(stored)
    call, cut_name = _read_whole_arguments(mask_secrets(stored or b""))
    positional = [*takewhile(str.isidentifier, (each for each in parameters or () if each != "/"))]
    values = dict(zip(positional, call.args, strict=False)) | call.kwargs

    secret: set[str] = set()
    if has_secret:
        # A name that the job did not show might be that of a secret too.
        secret = {name for name in (*values, *given) if values.get(name, _MASKED) == _MASKED}
        _require(job_id, "masked", [name for name in values if name in secret], given)
        if _MASKED in call.args[len(positional) :]:
            raise InvalidArgument(
                f"job {job_id!r} has a masked argument at position"
                f" {call.args.index(_MASKED, len(positional)) + 1}, whose name is not known here;"
                " rerun it from a process that declares its task, or enqueue it again"
            )
        call.args = [_PLACEHOLDER if each == _MASKED else each for each in call.args]
    if is_whole:
        return RestoredBody(msgspec.json.encode(call), secret, supplied=secret)

    loss = "not kept" if stored is None else f"cut after {MAX_ARGUMENT_BYTES} bytes"
    advice = "" if stored is None else ". A task with keep_workflow=True keeps them whole"
    lost = [name for name in _named(parameters or ()) if name not in values]
    variadic = [each for each in parameters or () if each.startswith("*") and each != "*"]
    if variadic and not variadic[0].startswith("**") and not (cut_name or call.kwargs):
        raise InvalidArgument(
            f"the values of {variadic[0]} of job {job_id!r} were {loss}, and kwargs cannot supply"
            f" them; enqueue it again{advice}"
        )
    _require(
        job_id, loss + advice, [*dict.fromkeys([cut_name, *lost] if cut_name else lost)], given
    )
    if parameters and "/" in parameters:
        call.args += [_PLACEHOLDER] * (parameters.index("/") - len(call.args))
    warning = ""
    if parameters is None or any(each.startswith("**") for each in variadic):
        if not given:
            raise InvalidArgument(
                f"the arguments of job {job_id!r} were {loss}; pass them in kwargs, or enqueue it again{advice}"
            )
        warning = f"the arguments of job {job_id!r} were {loss}, so the new job lacks any lost one that kwargs has omitted"
    return RestoredBody(
        msgspec.json.encode(call), secret, warning, secret | ({*given} - values.keys())
    )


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
