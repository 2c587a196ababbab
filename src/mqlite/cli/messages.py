"""The message commands that need no lock token: send, schedule, cancel, deliver-now and peek.

Throughout, `flags` holds the values of the options that a command does not name as parameters.
"""

from __future__ import annotations

import io
import os
import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from mqlite.cli import streams
from mqlite.cli.command import (
    DURATION,
    POSITIVE_INTEGER,
    ClampedInteger,
    Integer,
    OneOf,
    combine_parameters,
    flag,
    option,
    positional,
    session_command,
)
from mqlite.cli.connect import CommandContext, max_message_bytes_from_env
from mqlite.cli.files import MAX_PIPE_BYTES, read_file
from mqlite.cli.output import ProgressLine, format_peeked_message
from mqlite.cli.receive import parse_seq_numbers
from mqlite.cli.streams import CommandError
from mqlite.cli.times import parse_future_time
from mqlite.durations import format_rfc3339, parse_duration, to_epoch_ms
from mqlite.queue import MQ
from mqlite.runtime.text_input import decode_text, to_utf8_without_bom
from mqlite.types.limits import (
    DEFAULT_PEEK_MESSAGES,
    MAX_PEEK_MESSAGES,
    MAX_PRIORITY,
    MAX_SEND_MESSAGES,
)
from mqlite.types.messages import MESSAGE_STATES, MessageFields, OutMessage, PeekedMessage

MAX_STDIN_BYTES: Final = 16 * 1024 * 1024
MAX_BATCH_BYTES: Final = 256 * 1024 * 1024
PRIORITY: Final = Integer(-MAX_PRIORITY, MAX_PRIORITY)


class _BatchLine(PeekedMessage, forbid_unknown_fields=True):
    """One line of a batch file: a JSON message object without unknown fields. Fields that only the
    broker sets are ignored, so that the output of `peek` or `receive` can be sent again."""


file_and_metadata_options: Final = combine_parameters(
    option("--file", metavar="path", help="read the body from a file"),
    option("--group", help="group id, the ordering key"),
    option("--subject", help="subject, a routing label"),
    option("--reply-to", help="reply-to address"),
    option("--correlation-id", help="correlation id"),
    option("--content-type", help="media type of the body"),
    option("--prop", multiple=True, metavar="k=v,k=v", help="properties; may be repeated"),
)
content_options: Final = combine_parameters(
    file_and_metadata_options,
    option("--priority", type=PRIORITY, default=0, help="-1000 to 1000, higher first"),
)
_message_options: Final = combine_parameters(
    content_options,
    option("--message-id", default="", help="dedup and idempotency key"),
    option("--ttl", type=DURATION, help="time to live, from when it is visible"),
)


@session_command(
    "send",
    help="Send a message to a queue or topic. Several words are joined with spaces; a lone"
    " '-' reads the body from standard input.",
)
@positional("queue", "<queue>")
@positional("words", "<body>...", nargs=-1, required=False)
@_message_options
@option(
    "--batch",
    metavar="path",
    help=(
        "send the messages of a file ('-': standard input) in one transaction: JSON "
        "message objects, one per line, with the body in base64"
    ),
)
def send(
    session: CommandContext, queue: str, words: tuple[str, ...], batch: str | None, **flags: Any
) -> None:
    if batch is not None:
        _send_batch(session, queue, words, batch, flags)
        return
    body, fields = read_body(words, flags), read_fields(flags)
    with session.connect() as mq:
        seq = mq.send(queue, body, ttl=_ttl(flags), **fields)
    session.out.print_confirmation(queue=queue, seq=seq)
    _warn_if_dropped(queue, seq)


def _warn_if_dropped(queue: str, seq: int) -> None:
    """Warns if `seq` is 0, which `send` returns when no subscription of a topic accepts the
    message."""
    if not seq:
        streams.warn(f"not stored: no subscription of {queue!r} takes this message")


def _send_batch(
    session: CommandContext, queue: str, words: tuple[str, ...], batch: str, flags: dict[str, Any]
) -> None:
    other_flags = [name for name, value in flags.items() if value and name != "ttl"]
    if words or other_flags:
        conflict = "a body" if words else f"--{other_flags[0].replace('_', '-')}"
        raise CommandError(f"--batch cannot be combined with {conflict}")
    messages = read_batch(read_stdin() if batch == "-" else read_file(batch, MAX_BATCH_BYTES))
    with session.connect() as mq:
        seqs = mq.send_batch(queue, messages, ttl=_ttl(flags))
    session.out.print_confirmation(queue=queue, seqs=seqs)
    if 0 in seqs:
        lines = ", ".join(str(position) for position, seq in enumerate(seqs, 1) if not seq)
        streams.warn(
            f"not stored (seq 0): message {lines}; no subscription takes it, or its message id"
            " was used with another body inside the dedup window"
        )


def read_batch(data: bytes) -> list[OutMessage]:
    """Parses messages from JSON lines, skipping blank lines."""
    decoder = msgspec.json.Decoder(_BatchLine)
    try:
        data = decode_text(data).encode()
    except ValueError as error:
        raise CommandError(f"the batch cannot be read: {error}") from None
    messages: list[OutMessage] = []
    # Iterating over a stream avoids building a list of all lines.
    lines = io.BytesIO(data.replace(b"\r\n", b"\n").replace(b"\r", b"\n"))
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        if len(messages) == MAX_SEND_MESSAGES:
            raise CommandError(f"the batch is over the limit of {MAX_SEND_MESSAGES} messages")
        try:
            # Concatenated files can have a byte order mark on any line.
            decoded = decoder.decode(to_utf8_without_bom(line))
        except (msgspec.DecodeError, RecursionError) as error:
            raise CommandError(f"line {number} of the batch is not a message: {error}") from None
        fields = OutMessage.__struct_fields__
        messages.append(OutMessage(**{name: getattr(decoded, name) for name in fields}))
    return messages


@session_command("schedule", help="Send a message for later delivery; see send for the body.")
@positional("queue", "<queue>")
@positional("words", "<body>...", nargs=-1, required=False)
@option("--at", required=True, metavar="time", help="RFC 3339 time, or a duration from now")
@_message_options
def schedule(
    session: CommandContext, queue: str, words: tuple[str, ...], at: str, **flags: Any
) -> None:
    due = parse_future_time(at, "--at", time.time_ns() // 1_000_000)
    body, fields = read_body(words, flags), read_fields(flags)
    with session.connect() as mq:
        seq = mq.send(queue, body, at=due, ttl=_ttl(flags), **fields)
    session.out.print_confirmation(
        queue=queue, seq=seq, at=format_rfc3339(to_epoch_ms(due, "--at", 0))
    )
    _warn_if_dropped(queue, seq)


@session_command("cancel", help="Delete a scheduled message that was never delivered.")
@positional("queue", "<queue>")
@positional("seq", "<seq>", type=POSITIVE_INTEGER)
@flag("--force", help="in any state but dead-lettered, even locked")
@option("--reason", default="", help="reason, with --force; stored if the queue retains messages")
def cancel(session: CommandContext, queue: str, seq: int, force: bool | None, reason: str) -> None:
    if reason and not force:
        raise CommandError("--reason requires --force")
    with session.connect() as mq:
        mq.cancel(queue, seq, force=bool(force), reason=reason)
    session.out.print_confirmation(action="cancel", queue=queue, seq=seq)


@session_command(
    "deliver-now",
    help="Deliver scheduled messages or pending retries now.",
)
@positional("queue", "<queue>")
@option("--seq", "numbers", required=True, metavar="n,n", help="their sequence numbers")
def deliver_now(session: CommandContext, queue: str, numbers: str) -> None:
    seq_numbers = parse_seq_numbers(numbers)
    with session.connect() as mq:
        moved = mq.deliver_now(queue, seq_numbers)
    session.out.print_confirmation(action="deliver-now", queue=queue, moved=moved)


@session_command(
    "peek",
    help="List the messages that match all given flags, without locking them. Shows what holds"
    " each one back, and its last error.",
)
@positional("queue", "<queue>")
@option(
    "--state", type=OneOf(*MESSAGE_STATES), help=f"only this state: {', '.join(MESSAGE_STATES)}"
)
@option("--from", "from_seq", type=ClampedInteger(0), default=0, metavar="seq", help="first number")
@option(
    "--max",
    "limit",
    type=ClampedInteger(0, MAX_PEEK_MESSAGES),
    default=16,
    help=f"1 to {MAX_PEEK_MESSAGES}",
)
@flag("--newest", help="the newest first")
@option("--message-id", default="", help="only with this message id")
@option("--group", default="", help="only in this group")
@option("--subject", default="", help="only with this subject")
@option("--prop", multiple=True, metavar="k=v,k=v", help="only with these properties")
@option("--expr", default="", help="only those that match this filter")
@option("--error", default="", metavar="text", help="only if the latest error contains this")
@option("--failure-group", default="", metavar="id", help="only this group of failure-groups")
def peek(session: CommandContext, queue: str, newest: bool | None, **flags: Any) -> None:
    filters = {
        "state": flags["state"],
        "newest_first": bool(newest),
        "message_id": flags["message_id"],
        "group_id": flags["group"],
        "subject": flags["subject"],
        "properties": read_properties(flags["prop"]),
        "expr": flags["expr"],
        "error": flags["error"],
        "failure_group": flags["failure_group"],
    }
    with session.connect() as mq:
        messages = _peek_pages(
            mq, queue, flags["from_seq"], flags["limit"] or DEFAULT_PEEK_MESSAGES, filters
        )
        session.out.print_rows(messages, format_peeked_message, empty_text="(empty)")


def _peek_pages(
    mq: MQ, queue: str, next_seq: int, limit: int, filters: dict[str, Any]
) -> Iterator[PeekedMessage]:
    """Yields up to `limit` matching messages, starting at the sequence number `next_seq`, and
    fetches as many pages as that takes."""
    examined = 0
    with ProgressLine() as progress:
        while limit:
            page = mq.peek(queue, from_seq=next_seq, max_messages=limit, **filters)
            examined += page.examined
            progress.show("")  # Clear the progress line, or the first row would be appended to it.
            yield from page
            limit -= len(page)
            next_seq = page.next_from_seq
            if not next_seq:  # This was the last page.
                return
            progress.show(f"examined {examined:,} messages")
    streams.print_note(f"there may be more: --from {next_seq}")


def read_fields(flags: dict[str, Any]) -> dict[str, Any]:
    """Returns the message fields that the flags set, apart from the body."""
    values_by_field = flags | {
        "group_id": flags["group"],
        "properties": read_properties(flags["prop"]),
    }
    return {
        name: values_by_field[name]
        for name in MessageFields.__annotations__
        if values_by_field.get(name)
    }


def _ttl(flags: dict[str, Any]) -> str | None:
    """Returns the `--ttl` value, or None if it is zero or negative. Existing scripts use such
    values to mean that the message has no TTL of its own."""
    ttl: str | None = flags["ttl"]
    return ttl if ttl and parse_duration(ttl) > 0 else None


def read_body(words: tuple[str, ...], flags: Mapping[str, Any]) -> bytes:
    """Returns the body from the arguments, a file or standard input. For a JSON content type it
    removes a byte order mark, which JSON does not allow."""
    body = _read_bytes(words, flags["file"])
    return (
        to_utf8_without_bom(body) if "json" in (flags.get("content_type") or "").lower() else body
    )


def _read_bytes(words: tuple[str, ...], file: str | None) -> bytes:
    if file is not None:
        if words:
            raise CommandError("give the body either as words or with --file, not both")
        return read_file(file, max(MAX_PIPE_BYTES, max_message_bytes_from_env()))
    if not words:
        raise CommandError("no body: give it as words, with --file, or '-' for standard input")
    if words == ("-",):
        return read_stdin()
    if words[0] == "-":
        raise CommandError("'-' reads the whole body from standard input; no words may follow it")
    return os.fsencode(" ".join(words))


def read_stdin(limit: int = MAX_STDIN_BYTES) -> bytes:
    """Reads standard input. Raises CommandError if it exceeds `limit` bytes, rather than truncating
    it."""
    data = sys.stdin.buffer.read(limit + 1)
    if len(data) > limit:
        raise CommandError(f"standard input is over the limit of {limit} bytes; give a file")
    return data


def read_properties(pieces: tuple[str, ...]) -> dict[str, str]:
    """Parses `k=v,k=v` strings. Keys are trimmed, and values are kept as they are."""
    properties = {}
    for piece in (piece for text in pieces for piece in text.split(",")):
        key, equals, value = piece.partition("=")
        if not equals or not key.strip():
            raise CommandError(f"--prop takes k=v,k=v, got {piece!r}")
        properties[key.strip()] = value
    return properties
