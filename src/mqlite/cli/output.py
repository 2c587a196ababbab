"""Prints a command's result, as text for people and shells or as JSON for programs."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar

import msgspec

from mqlite.cli import streams
from mqlite.durations import format_rfc3339
from mqlite.runtime.quoting import escape_to_one_line, quote, safe_json
from mqlite.serialization.secret_values import mask_secrets
from mqlite.types.messages import Hold, MessageData, PeekedMessage

T = TypeVar("T")

OUTPUT_FORMATS: Final = ("text", "json")
CLEAR_LINE: Final = "\r\x1b[K"
"""Erases the terminal's current line."""

_COMPARED_CHARS: Final = 1000
"""How many leading characters of two error texts must match for them to count as the same."""

_PEEK_ONLY_FIELDS: Final = ("state", "visible_at_ms", "expires_at_ms")


class Output:
    """Prints results in one of `OUTPUT_FORMATS`."""

    def __init__(self, output_format: str) -> None:
        self.is_json = output_format == "json"

    def print_confirmation(self, **fields: str | int | list[int]) -> None:
        """Confirms a change, as `ok: key=value ...` or as a JSON object with the same keys."""
        if self.is_json:
            self.print_json(fields)
        else:
            pairs = " ".join(f"{key}={format_value(value)}" for key, value in fields.items())
            self.print_ok(pairs)

    def print_ok(self, text: str) -> None:
        label = streams.colorize("ok:", streams.GREEN, sys.stdout)
        streams.write(f"{label} {escape_to_one_line(text)}\n")

    def print_line(self, text: str) -> None:
        """Prints the text as one line, with control characters escaped."""
        streams.write(escape_to_one_line(text) + "\n")

    def print_indented(self, text: str) -> None:
        """Prints a multi-line text, such as a traceback, with indentation."""
        for line in text.splitlines():
            self.print_line(f"    {line}")

    def print_json(self, value: Any) -> None:
        streams.write(_pretty_json(value) + "\n")

    def print_rows(
        self, values: Iterable[T], format_row: Callable[[T], str], empty_text: str
    ) -> None:
        """Prints the values as they arrive, as a JSON array or with one line each. In text form,
        `empty_text` is printed if there are no values."""
        separator = "[\n  "
        empty = True
        for value in values:
            if self.is_json:
                streams.write(separator + _pretty_json(value).replace("\n", "\n  "))
                separator = ",\n  "
            else:
                self.print_line(format_row(value))
            empty = False
        if self.is_json:
            streams.write("[]\n" if empty else "\n]\n")
        elif empty:
            self.print_line(empty_text)


class ProgressLine:
    """A progress line on standard error, which is erased at the end. It is shown only on a
    terminal."""

    def __init__(self) -> None:
        self._enabled = streams.is_terminal(sys.stderr)

    def __enter__(self) -> ProgressLine:
        return self

    def __exit__(self, *_: object) -> None:
        self.show("")

    def show(self, text: str) -> None:
        if self._enabled:
            print(CLEAR_LINE + escape_to_one_line(text), end="", file=sys.stderr, flush=True)


def without_peek_fields(message: MessageData, *, include_lock_token: bool) -> MessageData:
    """Returns a copy of a received message without the fields that only `peek` shows. The copy
    includes the lock token only if `include_lock_token` is true."""
    hidden = _PEEK_ONLY_FIELDS if include_lock_token else (*_PEEK_ONLY_FIELDS, "lock_token")
    fields = (name for name in MessageData.__struct_fields__ if name not in hidden)
    return MessageData(**{name: getattr(message, name) for name in fields})


def format_received_message(message: MessageData) -> str:
    optional = {
        "job": message.job_id,
        "message-id": message.message_id,
        "group": message.group_id,
        "reply-to": message.reply_to,
        "replayed": "true" if message.replayed else "",
        "lock-token": message.lock_token,
    }
    return (
        f"seq={message.seq_number} deliveries={message.delivery_count}{format_fields(optional)}"
        f" body={quote_bytes(message.body)}"
    )


def format_peeked_message(message: PeekedMessage) -> str:
    """Formats a peeked message, with the reason why it is not being delivered and its last
    error."""
    failure_fields = {
        "reason": message.dead_letter_reason,
        "detail": message.dead_letter_description,
    }
    # Show the last error only if it starts differently from the dead letter's description.
    if message.last_error[:_COMPARED_CHARS] != message.dead_letter_description[:_COMPARED_CHARS]:
        failure_fields["error"] = message.last_error
    hold = _format_hold(message.hold, message.state) + _format_blocking(message)
    hold += " replayed=true" if message.replayed else ""
    return (
        f"seq={message.seq_number} state={message.state}{hold}"
        f" deliveries={message.delivery_count}{format_fields({'job': message.job_id})}"
        f" body={quote_bytes(mask_secrets(message.body))}{format_fields(failure_fields)}"
    )


def _format_hold(hold: Hold | None, state: str) -> str:
    """Describes what keeps a message from being delivered, unless its state already explains
    that."""
    if hold is None or hold.reason == "ready":
        return ""
    if hold.seq_number:  # That message must be delivered first.
        return f" behind={hold.seq_number}"
    if hold.until_ms:  # A scheduled message is due, or a lease expires, at that time.
        return f" until={format_rfc3339(hold.until_ms)}"
    return "" if hold.reason == state else f" held={hold.reason}"


def _format_blocking(message: PeekedMessage) -> str:
    """Names the message's group and its dead letter, if one blocks it."""
    if message.hold is None or not message.hold.blocked_by:
        return ""
    group = format_fields({"group": message.group_id})
    if message.hold.blocked_by == message.seq_number:
        return f"{group} blocks={message.hold.waiting}"
    return f"{group} blocked-by={message.hold.blocked_by}"


def format_fields(values: dict[str, str]) -> str:
    """Formats each non-empty value as ` key=value`."""
    return "".join(f" {key}={format_value(value)}" for key, value in values.items() if value)


def format_value(value: str | int | list[int]) -> str:
    """Formats a value for a `key=value` line, and quotes it if it has spaces, quotes or control
    characters."""
    text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
    plain = text.isprintable() and " " not in text and '"' not in text
    return text if plain else quote_bytes(text.encode(errors="surrogateescape"))


def format_age(ms: int) -> str:
    """Formats a duration in its largest whole unit, such as `3h`."""
    for unit, size in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000)):
        if ms >= size:
            return f"{ms // size}{unit}"
    return "0s"


def format_measured_duration(ms: int | None) -> str:
    """Formats a measured duration, or returns an empty string for None."""
    if ms is None:
        return ""
    if ms < 1000:
        return f"{ms}ms"
    if ms < 120_000:
        return f"{ms / 1000:.1f}s"
    return format_age(ms)


def quote_bytes(body: bytes) -> str:
    """Returns `body` in double quotes with Go's escapes, so that any bytes are safe to print on one
    line."""
    return quote(body.decode(errors="surrogateescape"))


def _pretty_json(value: Any) -> str:
    return safe_json(msgspec.json.format(msgspec.json.encode(value), indent=2))
