"""The options that describe a message, and the functions that turn their values into its body and
fields. Commands such as `send`, `publish` and `jobs enqueue` share them.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from mqlite.cli.environment import max_message_bytes_from_env
from mqlite.cli.files import MAX_PIPE_BYTES, read_file, read_stdin
from mqlite.cli.parsing.parameter_types import Integer
from mqlite.cli.parsing.parameters import combine_parameters, option
from mqlite.cli.streams import CommandError
from mqlite.runtime.text_input import to_utf8_without_bom
from mqlite.types.limits import MAX_PRIORITY
from mqlite.types.messages import MessageFields

_PRIORITY_TYPE: Final = Integer(-MAX_PRIORITY, MAX_PRIORITY)


file_and_metadata_options: Final = combine_parameters(
    option("--file", metavar="path", help="read the body from a file"),
    option("--group", help="group id, the ordering key"),
    option("--subject", help="subject, a routing label"),
    option("--reply-to", help="reply-to address"),
    option("--correlation-id", help="correlation id"),
    option("--content-type", help="media type of the body"),
    option("--prop", multiple=True, metavar="k=v,k=v", help="properties; may be repeated"),
)
message_options: Final = combine_parameters(
    file_and_metadata_options,
    option("--priority", type=_PRIORITY_TYPE, default=0, help="-1000 to 1000, higher first"),
)
"""`--file`, the metadata options and `--priority`."""


def message_fields_from_options(option_values: dict[str, Any]) -> dict[str, Any]:
    """Returns the message fields that the user has set, as keyword arguments for `mq.send`."""
    values_by_field = option_values | {
        "group_id": option_values["group"],
        "properties": parse_properties(option_values["prop"]),
    }
    return {
        name: values_by_field[name]
        for name in MessageFields.__annotations__
        if values_by_field.get(name)
    }


def parse_properties(prop_values: tuple[str, ...]) -> dict[str, str]:
    """Parses the `k=v,k=v` values of `--prop`. It trims the keys, but not the values."""
    properties = {}
    for text in prop_values:
        for pair in text.split(","):
            key, equals, value = pair.partition("=")
            if not equals or not key.strip():
                raise CommandError(f"--prop takes k=v,k=v, got {pair!r}")
            properties[key.strip()] = value
    return properties


def read_body(body_words: tuple[str, ...], option_values: Mapping[str, Any]) -> bytes:
    """Returns the body from the positional arguments, from `--file`, or from standard input."""
    body = _read_raw_body(body_words, option_values["file"])
    content_type = option_values.get("content_type") or ""
    if "json" in content_type.lower():
        with suppress(UnicodeDecodeError):  # A binary body can begin like a byte order mark.
            return to_utf8_without_bom(body)  # JSON does not allow that mark.
    return body


def _read_raw_body(body_words: tuple[str, ...], file: str | None) -> bytes:
    if file is not None:
        if body_words:
            raise CommandError("give the body either as words or with --file, not both")
        return read_file(file, max(MAX_PIPE_BYTES, max_message_bytes_from_env()))
    if not body_words:
        raise CommandError("no body: give it as words, with --file, or '-' for standard input")
    if body_words == ("-",):
        return read_stdin()
    if body_words[0] == "-":
        raise CommandError("'-' reads the whole body from standard input; no words may follow it")
    return os.fsencode(" ".join(body_words))
