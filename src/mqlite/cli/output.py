"""The two forms of a result: lines for people and shells, JSON for programs."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar

import msgspec

from mqlite.cli import streams
from mqlite.durations import rfc3339
from mqlite.runtime.quoting import in_one_line, quote, safe_json
from mqlite.types.messages import Hold, MessageData, PeekedMessage

T = TypeVar("T")

FORMS: Final = ("text", "json")

_ALIKE: Final = 1000
"""Characters of an error by which a dead letter's description is known to be the same."""

_PEEK_ONLY: Final = ("state", "visible_at_ms", "expires_at_ms")


class Output:
    """Prints results in one of `FORMS`."""

    def __init__(self, form: str) -> None:
        self.json = form == "json"

    def done(self, **facts: str | int | list[int]) -> None:
        """What a mutation did: `ok: key=value ...`, or an object of the same keys."""
        if self.json:
            self.document(facts)
        else:
            pairs = " ".join(f"{key}={shown(value)}" for key, value in facts.items())
            self.ok(pairs)

    def ok(self, text: str) -> None:
        streams.write(f"{streams.painted('ok:', streams.GREEN, sys.stdout)} {in_one_line(text)}\n")

    def line(self, text: str) -> None:
        """One line, whatever the text holds."""
        streams.write(in_one_line(text) + "\n")

    def indented(self, text: str) -> None:
        """A text of many lines, such as a traceback, below the line that it belongs to."""
        for line in text.splitlines():
            self.line(f"    {line}")

    def document(self, value: Any) -> None:
        streams.write(_pretty(value) + "\n")

    def rows(self, values: Iterable[T], line: Callable[[T], str], none: str) -> None:
        """A listing: an array, or a line each, or `none`. Written one by one."""
        separator = "[\n  "
        empty = True
        for value in values:
            if self.json:
                streams.write(separator + _pretty(value).replace("\n", "\n  "))
                separator = ",\n  "
            else:
                self.line(line(value))
            empty = False
        if self.json:
            streams.write("[]\n" if empty else "\n]\n")
        elif empty:
            self.line(none)


class Progress:
    """A line on a terminal's standard error that is gone when the work is done; nothing
    anywhere else."""

    def __init__(self) -> None:
        self._on = sys.stderr.isatty()

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_: object) -> None:
        self.show("")

    def show(self, text: str) -> None:
        if self._on:
            print(f"\r\x1b[K{in_one_line(text)}", end="", file=sys.stderr, flush=True)


def received(message: MessageData, *, lock_token: bool) -> MessageData:
    """The wire's message object as a receive reports it, without what only peek shows."""
    hidden = _PEEK_ONLY if lock_token else (*_PEEK_ONLY, "lock_token")
    fields = (name for name in MessageData.__struct_fields__ if name not in hidden)
    return MessageData(**{name: getattr(message, name) for name in fields})


def received_line(message: MessageData) -> str:
    optional = {
        "job": message.job_id,
        "message-id": message.message_id,
        "group": message.group_id,
        "reply-to": message.reply_to,
        "lock-token": message.lock_token,
    }
    return (
        f"seq={message.seq_number} deliveries={message.delivery_count}{named(optional)}"
        f" body={quoted(message.body)}"
    )


def peeked_line(message: PeekedMessage) -> str:
    why = {"reason": message.dead_letter_reason, "detail": message.dead_letter_description}
    if message.last_error[:_ALIKE] != message.dead_letter_description[:_ALIKE]:
        why["error"] = message.last_error
    return (
        f"seq={message.seq_number} state={message.state}{_held(message.hold, message.state)}"
        f" deliveries={message.delivery_count}{named({'job': message.job_id})}"
        f" body={quoted(message.body)}{named(why)}"
    )


def _held(hold: Hold | None, state: str) -> str:
    """What holds a message, as far as its state does not say it."""
    if hold is None or hold.reason == "ready":
        return ""
    if hold.seq_number:
        return f" behind={hold.seq_number}"
    if hold.until_ms:
        return f" until={rfc3339(hold.until_ms)}"
    return "" if hold.reason == state else f" held={hold.reason}"


def named(values: dict[str, str]) -> str:
    """` key=value` for each that is not empty."""
    return "".join(f" {key}={shown(value)}" for key, value in values.items() if value)


def shown(value: str | int | list[int]) -> str:
    """A value inside a line, quoted where it would break the line or a terminal."""
    text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
    plain = text.isprintable() and " " not in text and '"' not in text
    return text if plain else quoted(text.encode(errors="surrogateescape"))


def age(ms: int) -> str:
    """In the largest unit of which there is one."""
    for unit, size in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000)):
        if ms >= size:
            return f"{ms // size}{unit}"
    return "0s"


def span(ms: int | None) -> str:
    """A measured time; empty where it is unknown."""
    if ms is None:
        return ""
    return f"{ms}ms" if ms < 1000 else f"{ms / 1000:.1f}s" if ms < 120_000 else age(ms)


def quoted(body: bytes) -> str:
    """`body` in double quotes with Go's escapes, so that any bytes stay one safe line."""
    return quote(body.decode(errors="surrogateescape"))


def _pretty(value: Any) -> str:
    return safe_json(msgspec.json.format(msgspec.json.encode(value), indent=2))
