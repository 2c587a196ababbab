"""Commands for queues, their settings and subscriptions."""

from __future__ import annotations

import sys
import time
from typing import Any, Final, get_args

import click
from msgspec.structs import asdict, fields

from mqlite.cli import streams
from mqlite.cli.command import (
    DURATION,
    ClampedInteger,
    CommandFunction,
    DurationText,
    OneOf,
    command_from_method,
    flag,
    option,
    positional,
    session_command,
)
from mqlite.cli.connect import CommandContext
from mqlite.cli.messages import file_and_metadata_options, read_body, read_fields
from mqlite.cli.output import format_age, format_value, quote_bytes
from mqlite.cli.streams import command_error_from_refusal
from mqlite.durations import parse_duration
from mqlite.errors import PermissionDenied
from mqlite.queue import MQ
from mqlite.types.messages import OutMessage
from mqlite.types.queues import (
    PYTHON_ONLY_SETTINGS,
    FilterTest,
    QueueConfig,
    QueueKind,
    QueueOverview,
    SubscriptionInfo,
)
from mqlite.wire.responses import flatten_queue_info

_UNBOUNDED = "-1"
_ZERO_MEANS_DEFAULT: Final = ("lock_duration", "max_delivery_count")
"""The settings for which 0 selects the default."""
_QUEUE: Final = positional("queue", "<queue>")
_COUNT_COLUMNS: Final = ("active", "locked", "scheduled", "deferred", "dead_lettered", "retrying")
_CLEAR_SCREEN: Final = "\x1b[H\x1b[J"
_REFRESH_S: Final = 2


class _DeadLetterAge(DurationText):
    """A duration, or -1 for no limit."""

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        return value if value == _UNBOUNDED else super().convert(value, param, ctx)


_FLAG_NAMES: Final = {
    "lock_duration": "--lock",
    "max_delivery_count": "--max-delivery",
    "default_ttl": "--ttl",
    "dedup_window": "--dedup",
    "ordering_mode": "--ordering",
}
"""The settings whose flag is not derived from their name."""


def _setting_options(body: CommandFunction) -> CommandFunction:
    """Declares an option for each setting of `QueueConfig`."""
    for field in reversed(fields(QueueConfig)):  # Decorators apply from last to first.
        # Each field is annotated with its type and its help text.
        value_type, help = get_args(field.type)
        setting = field.name.removesuffix("_ms")
        name = _FLAG_NAMES.get(setting, "--" + setting.replace("_", "-"))
        if value_type is bool:
            flag(name, help=help)(body)
        else:
            option(name, setting, type=_option_type(field.name, value_type), help=help)(body)
    return body


def _option_type(name: str, kind: Any) -> Any:
    """Returns the click type for the field `name` of `QueueConfig`, whose Python type is `kind`.
    The dead-letter limits (`dlq_*`) also accept -1, which means no limit."""
    is_dlq_limit = name.startswith("dlq_")
    if name.endswith("_ms"):
        return _DeadLetterAge() if is_dlq_limit else DURATION
    if kind is int:
        return ClampedInteger(-1 if is_dlq_limit else 0)
    return kind if kind is float else OneOf(*get_args(kind))


@session_command(
    "create-queue",
    help="Create a queue, or change the given settings of an existing one.",
)
@positional("name", "<name>")
@option("--kind", type=OneOf(*get_args(QueueKind)), help="queue or subscription")
@_setting_options
def create_queue(session: CommandContext, name: str, kind: QueueKind | None, **flags: Any) -> None:
    settings = {setting: value for setting, value in flags.items() if value is not None}
    # A negative limit means no limit, which `create_queue` takes as None.
    for setting in ("dlq_max_age", "dlq_max_count", "dlq_max_bytes"):
        if str(settings.get(setting)).startswith("-"):
            settings[setting] = None
    for setting in ("lock_duration", "default_ttl", "dedup_window"):
        # Treat a negative duration as 0, as the Go version of mqlite does.
        if settings.get(setting, "").startswith("-"):
            settings[setting] = "0s"
    reset_settings = [each for each in _ZERO_MEANS_DEFAULT if _is_zero(settings.get(each))]
    with session.connect() as mq:
        existing = next((queue for queue in mq.list_queues() if queue.name == name), None)
        if existing is not None:
            settings = _current_settings(existing.config) | settings
        # `mq.create_queue` resets an omitted setting to its default, so omit those given as 0.
        for setting in reset_settings:
            del settings[setting]
        mq.create_queue(name, kind=kind or "queue", **settings)
    session.out.print_confirmation(action="create-queue", queue=name)


_DISCARD: Final = flag("--discard-messages", help="delete its messages too")


def _is_zero(value: str | int | None) -> bool:
    return parse_duration(value) == 0 if isinstance(value, str) else value == 0


def _current_settings(config: QueueConfig) -> dict[str, Any]:
    """Converts a queue's current settings to arguments of `mq.create_queue`, which resets omitted
    settings to their defaults. That method keeps the values of omitted `PYTHON_ONLY_SETTINGS`, so
    those are left out here."""
    settings: dict[str, Any] = {}
    for name, value in asdict(config).items():
        if name in PYTHON_ONLY_SETTINGS:
            continue
        setting = name.removesuffix("_ms")
        if name.startswith("dlq_") and value == -1:  # No limit.
            settings[setting] = None
        else:
            settings[setting] = f"{value}ms" if name.endswith("_ms") else value
    return settings


@session_command("delete-queue", help="Delete a queue that holds no messages in any state.")
@positional("name", "<name>")
@option("--generation", help="only this generation (see 'list --output json')")
@_DISCARD
def delete_queue(
    session: CommandContext, name: str, generation: str | None, discard_messages: bool | None
) -> None:
    with session.connect() as mq:
        mq.delete_queue(name, generation=generation, discard_messages=bool(discard_messages))
    session.out.print_confirmation(action="delete-queue", queue=name)


pause = command_from_method(
    "pause", MQ.pause_queue, _QUEUE, "Stop deliveries from a queue; it still accepts messages."
)
resume = command_from_method(
    "resume", MQ.resume_queue, _QUEUE, "Resume deliveries from a paused queue."
)


@session_command(
    "list",
    help="List queues and subscriptions with their message counts and the age of the oldest"
    " active or locked message.",
)
@flag("--watch", help="refresh the table every two seconds until Ctrl-C")
def list_queues(session: CommandContext, watch: bool | None) -> None:
    with session.connect() as mq:
        if session.out.is_json:
            if watch:
                streams.print_note("--watch has no effect with --output json")
            counts = {each.queue: asdict(each) for each in mq.list_stats()}
            try:
                rows = [
                    flatten_queue_info(queue) | counts.get(queue.name, {})
                    for queue in mq.list_queues()
                ]
            except PermissionDenied:  # A monitor token may read counts, but not settings.
                rows = [{"name": name} | each for name, each in counts.items()]
                streams.print_note("settings are shown only with the permission manage")
            # The counts repeat the queue's name as "queue", but each row already has it as "name".
            for each in rows:
                each.pop("queue", None)
            session.out.print_rows(rows, str, empty_text="")
            return
        while True:
            table = _table(mq.list_stats())
            if watch and sys.stdout.isatty():
                streams.write(_CLEAR_SCREEN)
            session.out.print_rows(table, str, empty_text="(no queues)")
            if not watch:
                return
            streams.flush()
            time.sleep(_REFRESH_S)


def _table(queues: list[QueueOverview]) -> list[str]:
    """Returns a header line and one line for each queue, or no lines if there are no queues."""
    rows = [
        (
            format_value(queue.queue),
            *(f"{getattr(queue, column):,}" for column in _COUNT_COLUMNS),
            format_age(queue.oldest_message_age_ms) if queue.active or queue.locked else "-",
            _remarks(queue),
        )
        for queue in queues
    ]
    if not rows:
        return []
    titles = (
        "queue",
        *(column.replace("_lettered", "") for column in _COUNT_COLUMNS),
        "oldest",
        "",
    )
    widths = [max(map(len, column)) for column in zip(titles, *rows, strict=True)]
    return [_row(row, widths) for row in (titles, *rows)]


def _row(row: tuple[str, ...], widths: list[int]) -> str:
    name, *numbers, remarks = row
    cells = (f"{cell:>{width}}" for cell, width in zip(numbers, widths[1:], strict=False))
    return "  ".join([f"{name:<{widths[0]}}", *cells, remarks]).rstrip()


def _remarks(queue: QueueOverview) -> str:
    paused = "paused" if queue.paused else "topic paused" if queue.topic_paused else ""
    topic_text = f"of {format_value(queue.topic)}" if queue.topic else ""
    return ", ".join(filter(None, (paused, topic_text)))


@session_command("metrics", help="Count the messages of a queue by state.")
@_QUEUE
def metrics(session: CommandContext, queue: str) -> None:
    with session.connect() as mq:
        stats = mq.stats(queue)
    if session.out.is_json:
        session.out.print_json(stats)
        return
    session.out.print_line(
        f"queue={format_value(stats.queue)} active={stats.active} locked={stats.locked}"
        f" deferred={stats.deferred} scheduled={stats.scheduled} dead={stats.dead_lettered}"
        f" total={stats.total} oldest={stats.oldest_message_age_ms}ms"
    )


@session_command(
    "subscribe",
    help=(
        "Create a subscription of a topic, with a queue of the same name to receive from; "
        "or replace an existing subscription's filter."
    ),
)
@positional("topic", "<topic>")
@positional("name", "<name>")
@option("--expr", default="", help="filter expression; empty matches every message")
def subscribe(session: CommandContext, topic: str, name: str, expr: str) -> None:
    with session.connect() as mq:
        mq.subscribe(topic, name, expr=expr if expr.strip() else "")
    session.out.print_confirmation(action="subscribe", subscription=name, topic=topic)


@session_command("unsubscribe", help="Delete a subscription and its queue, which must be empty.")
@positional("topic", "<topic>")
@positional("name", "<name>")
@_DISCARD
def unsubscribe(
    session: CommandContext, topic: str, name: str, discard_messages: bool | None
) -> None:
    with session.connect() as mq:
        mq.unsubscribe(topic, name, discard_messages=bool(discard_messages))
    session.out.print_confirmation(action="unsubscribe", subscription=name, topic=topic)


@session_command("list-subscriptions", help="List subscriptions with topic and filter.")
def list_subscriptions(session: CommandContext) -> None:
    with session.connect() as mq:
        subscriptions = mq.list_subscriptions()
    session.out.print_rows(subscriptions, _subscription_line, empty_text="(no subscriptions)")


def _subscription_line(info: SubscriptionInfo) -> str:
    expr = (
        info.expr if info.expr.isprintable() else quote_bytes(info.expr.encode())
    ) or "(match all)"
    return f"{format_value(info.name):<20} topic={format_value(info.topic):<20} filter={expr}"


@session_command(
    "test-filter",
    help="Check a filter and, given a body or message flags, whether it matches that message."
    " Nothing is stored.",
)
@positional("expr", "<expr>")
@positional("body", "[body]", required=False)
@file_and_metadata_options
@option("--message-id", help="message id")
@option("--delay", type=DURATION, help="the message is scheduled this far ahead")
def test_filter(session: CommandContext, expr: str, **flags: Any) -> None:
    sample = _sample_message(flags)
    with session.connect_stateless() as mq:
        result = mq.test_filter(expr, sample, visible_at=flags["delay"])
    if session.out.is_json:
        session.out.print_json(result)
    if result.error:
        raise command_error_from_refusal(result.error)
    if not session.out.is_json:
        session.out.print_ok(_verdict(result))


def _sample_message(flags: dict[str, Any]) -> OutMessage | None:
    """Returns the sample message that the command line describes, or None if it has no body and no
    message flags."""
    if all(value in (None, ()) for value in flags.values()):
        return None
    words = () if flags["body"] is None else (flags["body"],)
    has_body = bool(words) or flags["file"] is not None
    body = read_body(words, flags) if has_body else b""
    return OutMessage(body=body, **read_fields(flags))


def _verdict(result: FilterTest) -> str:
    if not result.ran:
        return "valid, no sample"
    return "valid, matched" if result.matched else "valid, not matched"
