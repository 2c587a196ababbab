"""Commands that send and follow broadcasts."""

from __future__ import annotations

from itertools import count

import msgspec

from mqlite.cli import streams
from mqlite.cli.command import session_command
from mqlite.cli.connect import CommandSession
from mqlite.cli.files import read_stdin
from mqlite.cli.output import format_value
from mqlite.cli.parsing.parameter_types import DURATION, Integer
from mqlite.cli.parsing.parameters import option, positional
from mqlite.requests.broadcasts import ReadBroadcasts
from mqlite.requests.checks import parse_json_or_text, to_positive_ms
from mqlite.runtime.quoting import safe_json
from mqlite.runtime.text_input import decode_text
from mqlite.types.broadcasts import Broadcast
from mqlite.types.integers import MAX_INT64


@session_command(
    "broadcast",
    help="Pass a value to every process that follows a channel. The value is JSON, or text that"
    " does not begin like JSON. '-' reads it from standard input.",
)
@positional("channel", "<channel>")
@positional("value", "[<value>]", required=False)
def broadcast(session: CommandSession, channel: str, value: str | None) -> None:
    if value == "-":
        value = _read_value_from_stdin()
    decoded = None if value is None else parse_json_or_text(value, "the value")
    with session.connect() as mq:
        mq.broadcast(channel, decoded)
    session.out.print_confirmation(action="broadcast", channel=channel)


def _read_value_from_stdin() -> str:
    """Drops the final line break, which `echo` adds, so that a text equals the same argument."""
    try:
        text = decode_text(read_stdin())
    except ValueError as error:
        raise streams.CommandError(f"cannot read standard input: {error}") from None
    if not text.strip():  # The command that should have printed the value has probably failed.
        raise streams.CommandError("standard input is empty; to broadcast null, leave out '-'")
    return text.removesuffix("\n").removesuffix("\r")


@session_command(
    "follow",
    help="Print the broadcasts of one or more channels as they arrive, until Ctrl-C. As JSON, each"
    " item is one line.",
)
@positional("channels", "<channel>...", nargs=-1, required=True)
@option("--after", metavar="position", help="continue after this position, instead of with a reset")
@option("--heartbeat", type=DURATION, help="print a new position after this much silence")
@option("--max", "max_values", type=Integer(1, MAX_INT64), help="stop after this many values")
def follow(
    session: CommandSession,
    channels: tuple[str, ...],
    after: str | None,
    heartbeat: str | None,
    max_values: int | None,
) -> None:
    if heartbeat is not None:
        to_positive_ms(heartbeat, "--heartbeat")  # With 0, it would print heartbeats without pause.
    value_numbers = count(1)
    with session.connect() as mq:
        items = mq.follow(*channels, after=after, heartbeat=heartbeat)
        # The loop would take a wrong address for an outage, and wait for its end.
        mq.do(ReadBroadcasts())
        for item in items:
            if session.out.is_json:
                streams.write(_to_json(item) + "\n")
            else:
                session.out.print_line(_format_item(item))
            streams.flush()
            if item.kind == "value" and next(value_numbers) == max_values:
                return


def _format_item(item: Broadcast) -> str:
    if item.kind != "value":
        return f"{item.position} ({item.kind})"
    return f"{item.position} {format_value(item.channel)} {_to_json(item.value)}"


def _to_json(value: object) -> str:
    return safe_json(msgspec.json.encode(value))
