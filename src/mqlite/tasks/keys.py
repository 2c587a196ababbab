"""Derives two keys of a job from the arguments of its call.

The unique key identifies duplicate jobs. The limit key names the concurrency or rate limit that the
job shares with other jobs.

A task can declare either key as a *template*, such as "user-{user_id}". Each call fills in the
template with its own arguments.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from string import Formatter
from typing import Any, Final

import msgspec

from mqlite.errors import InvalidArgument
from mqlite.receiver.signatures import (
    POSITIONAL_KINDS,
    SUPPLIED_BY_DECORATOR,
    effective_signature,
    may_shift_arguments,
)
from mqlite.requests import jobs, task_facts
from mqlite.requests.jobs import hint_for_several_limits
from mqlite.requests.name_checks import log_hint
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.runtime.quoting import quote_value
from mqlite.runtime.single_warnings import SingleWarnings
from mqlite.serialization.encoders import canonical_json
from mqlite.serialization.secret_values import MASK, mask_secrets
from mqlite.tasks.options import TaskBehavior, warn_at_user_code
from mqlite.types.jobs import Limit
from mqlite.types.limits import MAX_NAME_BYTES

_PLACEHOLDER: Final = lazy_regex(r"(?:\$|%\(|\{|<)\s*(\w+)")
"""Matches the start of a placeholder such as `$name`, `%(name)s`, `{name}` or `<name>`."""
_FIELD: Final = lazy_regex(r"\{(\w+)(?:(?:[.\[!]|:%)[^{}]*)?\}")
"""Matches a template's field, such as `{user}`, `{user.id}` or `{day:%F}`. It is stricter than
`_PLACEHOLDER`, so that a computed key such as `{user:7}` does not match."""
_MIN_REVEALED_CHARS: Final = 6
"""A shorter value could be part of a digest by chance."""


def to_storable_key(key: str) -> str:
    """Returns the key, or its digest if it is too long or has control characters."""
    data = key.encode(errors="surrogatepass")
    if len(data) <= MAX_NAME_BYTES and key.isprintable():
        return key
    return hashlib.sha256(data).hexdigest()


def _with_storable_keys(limit: Limit, key: str, share: str) -> Limit:
    return msgspec.structs.replace(
        limit, key=to_storable_key(key), share=share and to_storable_key(share)
    )


class TaskKeys:
    """The `unique` and `limit` options of one task."""

    def __init__(self, task_name: str, function: Callable[..., Any], options: TaskBehavior) -> None:
        """Raises InvalidArgument for an invalid option."""
        self._task_name = task_name
        # `lenient` makes a parameter optional if a decorator might supply its argument.
        self._signature = effective_signature(function, lenient=True)
        self._unverified_signature = (
            effective_signature(function) if may_shift_arguments(function) else None
        )
        """The parameters with their own defaults, if a decorator might shift their positions."""
        self._template_fields: dict[str, list[str]] = {}
        """The fields of the templates, such as "user.id", by option."""
        self._warnings = SingleWarnings()
        # The option `debounce` merges calls with the same unique key, so it implies `unique=True`.
        self._unique = options.get("unique", False) or bool(options.get("debounce"))
        """How to compute the unique key. This is a template, or a function that returns the key.
        True means that the key is derived from all arguments, and False that there is no key."""
        limit = options.get("limit")
        self._limit = jobs.limit(task_name, concurrency=limit) if isinstance(limit, int) else limit
        """A `Limit` whose key is a template, a function that returns a `Limit`, or None."""
        self._check_unique_option(self._unique)
        self._check_limit_option(limit)

    @property
    def has_limit(self) -> bool:
        return self._limit is not None

    def declare_for_reruns(
        self, decode: Callable[[bytes, dict[str, str]], tuple[Sequence[Any], Mapping[str, Any]]]
    ) -> None:
        """Lets this process's reruns compute the unique key from a message's body and properties."""
        task_facts.KEY_FUNCTIONS.pop(self._task_name, None)
        if self._unique:
            task_facts.KEY_FUNCTIONS[self._task_name] = lambda message: self.unique_key_of_call(
                *decode(message.body, message.properties), default_to_all_arguments=False
            )

    def _check_unique_option(self, unique: object) -> None:
        if isinstance(unique, str):
            self._check_template(unique, "unique")
        elif not (isinstance(unique, bool) or callable(unique)):
            raise InvalidArgument(
                "unique must be True, a template such as '{user_id}' or a function, got"
                f" {quote_value(unique)}"
            )

    def _check_limit_option(self, limit: object) -> None:
        if isinstance(limit, Limit):
            self._check_template(limit.key, "limit")
            self._check_template(limit.share, "share")
        elif not (limit is None or isinstance(limit, int) or callable(limit)):
            raise InvalidArgument(
                f"limit must be a number, made by mqlite.limit, or a function, got {quote_value(limit)}"
                + hint_for_several_limits(limit)
            )

    def check_keys_are_no_templates(self, options: Mapping[str, Any]) -> None:
        """Refuses, or warns about, a mistake such as `task.using(unique="user-{user_id}")`.

        `using` overrides a task's options, and takes its keys literally. Only the keys in a task's
        declaration are templates.
        """
        limit = options.get("limit")
        keys = {"unique": options.get("unique"), "limit": getattr(limit, "key", None)}
        keys["share"] = getattr(limit, "share", None)
        for option, key in keys.items():
            if isinstance(key, str) and (name := self._guess_intended_parameter(key)):
                problem = (
                    f"the {option} key given to using() names the parameter {name!r} of"
                    f" {self._task_name}, but it is not a template; pass the value itself"
                )
                # A key that merely equals a parameter's name may be a user's data.
                if option == "unique" and any(
                    each in self._signature.parameters for each in _FIELD.findall(key)
                ):
                    raise InvalidArgument(problem)
                warn_at_user_code(problem)

    def _guess_intended_parameter(self, key: str) -> str:
        """Guesses whether the user meant a constant key to vary with one of the task's parameters.
        Returns that parameter's name, or "" if there is no sign of such a mistake.

        There are two signs: the key consists only of parameter names, as in "user_id" or "user.id",
        or the key has a placeholder that names a parameter, as in "user-$user_id".
        """
        parameters = self._signature.parameters
        # Split the key into words, and reduce a word like "user.id" or "user[0]" to "user".
        words = [re.sub(r"[.\[].*", "", word) for word in re.findall(r"\w[\w.\[\]]*", key)]
        if words and all(word in parameters for word in words):
            return words[0]
        return next((name for name in _PLACEHOLDER.findall(key) if name in parameters), "")

    def prefix_with_task_name(self, key: str) -> str:
        """Prefixes a unique key with the task's name. Unique keys are compared across a whole
        queue, so the keys of two tasks in one queue could otherwise collide."""
        return to_storable_key(f"{self._task_name}:{key}")

    def unique_key_of_call(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], *, default_to_all_arguments: bool
    ) -> str:
        """Returns the unique key of a call, or "" if it has none. With `default_to_all_arguments`,
        a task without a `unique` option gets a key from all its arguments."""
        if isinstance(self._unique, str):
            key: Any = self._fill_template(self._unique, "unique", args, kwargs)
            return self.prefix_with_task_name(key)
        if callable(self._unique):
            key = self._unique(*args, **kwargs)
            if key is None:
                return ""
            return self.prefix_with_task_name(
                key if isinstance(key, str) else canonical_json(key).decode()
            )
        if not (self._unique or default_to_all_arguments):
            return ""
        if self._unverified_signature is not None and any(
            map(_is_default, args, (each.default for each in self._signature.parameters.values()))
        ):
            self._check_positions("unique", args, kwargs)
        # Omit default values, so that adding a parameter does not change existing keys.
        parameters = self._signature.parameters
        arguments = {
            name: value
            for name, value in self._signature.bind(*args, **kwargs).arguments.items()
            if not _is_default(value, parameters[name].default)
        }
        digest = hashlib.sha256(canonical_json(arguments, reveal_secrets=True)).hexdigest()
        return self.prefix_with_task_name(digest[:32])

    def limit_of_call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Limit | None:
        """Returns the limit of a call, with its key filled in, or None if it has no limit."""
        limit = self._limit
        if limit is None:
            return None
        if isinstance(limit, Limit):
            key = self._fill_template(limit.key, "limit", args, kwargs)
            share = limit.share and self._fill_template(limit.share, "share", args, kwargs)
            return _with_storable_keys(limit, key, share)
        returned_limit = limit(*args, **kwargs)
        if not isinstance(returned_limit, Limit | None):
            raise InvalidArgument(
                f"limit of {self._task_name} must return mqlite.limit(...) or None, got"
                f" {type(returned_limit).__name__}{hint_for_several_limits(returned_limit)}"
            )
        if returned_limit is None:
            return None
        key, share = returned_limit.key, returned_limit.share
        if "{" in key or (share and "{" in share):
            self._log_unfilled_field("key", key)
            self._log_unfilled_field("share", share or "")
        return _with_storable_keys(returned_limit, key, share)

    def _log_unfilled_field(self, part: str, text: str) -> None:
        """Logs once that a limit function has returned a template as its key or share. The log
        omits the text, which may contain arguments."""
        for name in _FIELD.findall(text):
            if name in self._signature.parameters and self._warnings.is_first(("unfilled", part)):
                log_hint(
                    f"the limit function of {self._task_name} returned a {part} with '{{{name}}}',"
                    f" which is not filled in there, so all values of {name} get the same {part};"
                    f" use the value itself, as in {part}=f'{{{name}}}'"
                )

    def _fill_template(
        self, template: str, option: str, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> str:
        """Fills a key template with the arguments of a call. `option` names the option in
        errors."""
        if self._unverified_signature is not None and self._template_fields.get(option):
            self._check_positions(option, args, kwargs)
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        # Leave out the arguments that a decorator will supply, because they have no value yet.
        values = {
            name: value
            for name, value in bound.arguments.items()
            if value is not SUPPLIED_BY_DECORATOR
        }
        try:
            key = template.format_map(values)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            raise InvalidArgument(
                f"{option} of {self._task_name}: cannot fill in {template!r}: {error!r}"
            ) from None
        if MASK in key:
            for field in self._template_fields.get(option, ()):
                if not isinstance(Formatter().get_field(field, (), values)[0], str | int | float):
                    raise InvalidArgument(
                        f"{option} of {self._task_name} names a secret, whose mask would give different"
                        " calls one key; use a function that returns a digest"
                    )
        return key

    def _check_positions(self, option: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Refuses or warns if a decorator has room to insert an argument before those of the call,
        which would then have other names than the key assumes."""
        assert self._unverified_signature is not None
        parameters = [*self._unverified_signature.parameters.values()]
        unbound = [
            each
            for index, each in enumerate(parameters)
            if each.kind is each.VAR_POSITIONAL
            or (each.kind in POSITIONAL_KINDS and index >= len(args) and each.name not in kwargs)
        ]
        if not (args and unbound):
            return
        problem = (
            f"{option} of {self._task_name} may use the wrong arguments, because mqlite cannot see"
            " which ones its decorator supplies; pass them by keyword, give the wrapper a"
            f" __signature__, or make {option} a function"
        )
        # A key from all arguments is wrong only if it mistakes a shifted value for a default.
        if option in self._template_fields and any(
            each.kind in POSITIONAL_KINDS and each.default is each.empty for each in unbound
        ):
            raise InvalidArgument(problem)
        self._warn_once(problem)

    def warn_if_key_reveals_arguments(
        self, option: str, key: str, body: bytes, *, all_hidden: bool
    ) -> None:
        """Warns if a call's key, which operators can read, is built from hidden arguments."""
        hidden = set(_scalar_texts(msgspec.json.decode(body)))
        if not all_hidden:
            hidden -= set(_scalar_texts(msgspec.json.decode(mask_secrets(body))))
        key = key.removeprefix(self._task_name)
        if (all_hidden and self._template_fields.get(option)) or any(
            len(text) >= _MIN_REVEALED_CHARS and text in key for text in hidden
        ):
            self._warn_once(
                f"the {option} key of {self._task_name} is stored and shown, but is built from arguments"
                " that are secret or have keep_arguments=False; use a function that returns a digest"
            )

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            warn_at_user_code(text)
            self._warnings.is_first(text)  # A warning that was raised as an error is raised again.

    def _check_template(self, template: str, option: str) -> None:
        try:
            fields = [name for _, name, _, _ in Formatter().parse(template) if name is not None]
        except ValueError as error:
            raise InvalidArgument(
                f"{option} {template!r} is not a valid template: {error}"
            ) from None
        self._template_fields[option] = fields
        if not fields and (name := self._guess_intended_parameter(template)):
            problem = (
                f"{option} {template!r} of {self._task_name} is one constant key for all calls;"
                f" for a key per {name}, write '{{{name}}}'"
            )
            if option == "unique":  # Calls would be lost, whereas a wrong limit only delays them.
                raise InvalidArgument(f"{problem}, or else a key that names no parameter")
            warn_at_user_code(problem)
        for field in fields:
            if re.split(r"[.\[]", field)[0] not in self._signature.parameters:
                parameter_names = ", ".join(self._signature.parameters) or "none"
                raise InvalidArgument(
                    f"{option} names {field!r}, which is not a parameter of {self._task_name};"
                    f" it has: {parameter_names}"
                )


def _is_default(value: Any, default: Any) -> bool:
    # `is True` is needed because `==` may return something other than a bool, as for arrays.
    return type(value) is type(default) and (value == default) is True


def _scalar_texts(data: Any) -> Iterator[str]:
    if isinstance(data, dict | list):
        for each in data.values() if isinstance(data, dict) else data:
            yield from _scalar_texts(each)
    else:
        yield str(data)
