"""Commands that receive messages, and that settle them afterwards (complete, abandon and so on).

A lease can outlive the command, as over a broker. A later command can then settle the message or
renew the lease by giving its lock token.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from mqlite.api.messages import Message
from mqlite.cli import streams
from mqlite.cli.command import command_from_method, session_command
from mqlite.cli.connect import CommandSession
from mqlite.cli.output import Output, format_received_message, without_peek_fields
from mqlite.cli.parsing.parameter_types import (
    DURATION,
    POSITIVE_INTEGER,
    ClampedInteger,
    parse_seq_numbers,
)
from mqlite.cli.parsing.parameters import combine_parameters, flag, option, positional
from mqlite.cli.streams import CommandError
from mqlite.durations import parse_duration
from mqlite.errors import Unsupported
from mqlite.queue import MQ
from mqlite.requests.checks import parse_json
from mqlite.types.limits import MAX_RECEIVE_BATCH, MAX_WAIT_MS


@session_command(
    "receive",
    help="Receive messages, print them, then complete them. A message that cannot be printed is"
    " redelivered.",
)
@positional("queue", "<queue>")
@option(
    "--max",
    "limit",
    type=ClampedInteger(1, MAX_RECEIVE_BATCH),
    default=1,
    help=f"1 to {MAX_RECEIVE_BATCH}",
)
@option("--wait", type=DURATION, default="0", help="wait this long for a message, up to 20s")
@flag("--no-ack", help="leave the messages locked and print their lock tokens")
@flag("--delete", help="receive and delete: at most once, no lock")
@option("--attempt-id", default="", help="a retry under the same id gets the same batch")
def receive(
    session: CommandSession,
    queue: str,
    limit: int,
    wait: str,
    no_ack: bool | None,
    delete: bool | None,
    attempt_id: str,
) -> None:
    if no_ack and delete:
        raise CommandError("--no-ack and --delete are mutually exclusive")
    wait_ms = min(max(int(parse_duration(wait)), 0), MAX_WAIT_MS)  # Clamped, like `--max`.
    complete_after_printing = not (no_ack or delete)
    if complete_after_printing and not streams.is_stdout_connected():
        raise CommandError(
            "standard output is closed or the null device, so the messages would be lost: "
            "nothing was received. Use --delete to drain the queue, or --no-ack to only lock "
            "them"
        )
    with session.connect() as mq:
        messages = mq.receive(
            queue,
            max_messages=limit,
            wait=wait_ms / 1000,
            mode="receive_and_delete" if delete else "peek_lock",
            attempt_id=attempt_id,
        )
        if complete_after_printing and messages:
            _print_and_complete(mq, queue, messages, session.out)
        else:
            _print_messages(messages, session.out, show_lock_token=bool(no_ack))


@session_command(
    "receive-deferred",
    help="Lock deferred messages by sequence number and print the tokens to settle them with.",
)
@positional("queue", "<queue>")
@option("--seq", "seq_text", required=True, metavar="n,n", help="sequence numbers")
def receive_deferred(session: CommandSession, queue: str, seq_text: str) -> None:
    seqs = parse_seq_numbers(seq_text)
    with session.connect() as mq:
        _print_messages(mq.receive_deferred(queue, seqs), session.out, show_lock_token=True)


def _print_and_complete(mq: MQ, queue: str, messages: list[Message], out: Output) -> None:
    # `keeping` renews the leases, in case printing blocks for a long time.
    with mq.keeping(messages, on_error=_warn_renewal_failed):
        _print_messages(messages, out, show_lock_token=False)
        results = mq.complete_batch(queue, messages)
    lost = [str(result.seq_number) for result in results if not result.ok]
    if lost:
        raise CommandError(
            f"the lease was lost before completion, delivered again: seq {', '.join(lost)}"
        )


def _warn_renewal_failed(error: BaseException, _: object) -> None:
    if isinstance(error, Unsupported):
        streams.warn("this broker has no RenewBatch; renewing leases one by one")
    else:
        streams.warn(f"leases could not be renewed, retrying: {error}")


def _print_messages(messages: Sequence[Message], out: Output, *, show_lock_token: bool) -> None:
    """Prints the messages and flushes the output, so that a write error is noticed before they are
    completed."""
    views = (
        without_peek_fields(message, include_lock_token=show_lock_token) for message in messages
    )
    out.print_rows(views, format_received_message, empty_text="(no messages)")
    streams.flush()


_locked_message_arguments: Final = combine_parameters(
    positional("queue", "<queue>"),
    positional("seq", "<seq>", type=POSITIVE_INTEGER),
    positional("lock_token", "<lock-token>"),
)


@session_command("complete", help="Complete a locked message, which removes it.")
@_locked_message_arguments
@option("--result", default="null", metavar="json", help="the result of its job, if it is one")
def complete(session: CommandSession, queue: str, seq: int, lock_token: str, result: str) -> None:
    value = parse_json(result, "--result")
    with session.connect() as mq:
        mq.complete(queue, seq, lock_token, result=value)
    session.out.print_confirmation(action="complete", queue=queue, seq=seq)


release = command_from_method(
    "release",
    MQ.release,
    _locked_message_arguments,
    "Unlock a message immediately, without counting the delivery.",
)
defer = command_from_method(
    "defer",
    MQ.defer,
    _locked_message_arguments,
    "Set a locked message aside; receive-deferred gets it back.",
)
renew = command_from_method(
    "renew",
    MQ.renew,
    _locked_message_arguments,
    "Extend the lease of a locked message by the lock duration.",
)


@session_command(
    "abandon",
    help=(
        "Return a locked message for redelivery. Without a delay the queue's retry policy "
        "decides when."
    ),
)
@_locked_message_arguments
@option("--delay", type=DURATION, default="0", help="redeliver after this long")
@flag("--snooze", help="count no failure")
@option("--error", default="", help="error text, shown by 'mqlite failures'")
def abandon(
    session: CommandSession,
    queue: str,
    seq: int,
    lock_token: str,
    delay: str,
    snooze: bool | None,
    error: str,
) -> None:
    with session.connect() as mq:
        mq.abandon(
            queue,
            seq,
            lock_token,
            delay=_non_negative_delay(delay),
            snooze=bool(snooze),
            error=error,
        )
    session.out.print_confirmation(action="abandon", queue=queue, seq=seq)


def _non_negative_delay(delay: str) -> str:
    """Treats a negative delay as zero, as existing scripts expect."""
    return "0" if parse_duration(delay) < 0 else delay


@session_command("reject", help="Dead-letter a locked message.")
@_locked_message_arguments
@option("--reason", default="", help="short reason (default AppRequested)")
@option("--detail", default="", help="longer description")
def reject(
    session: CommandSession, queue: str, seq: int, lock_token: str, reason: str, detail: str
) -> None:
    with session.connect() as mq:
        mq.reject(queue, seq, lock_token, reason=reason, description=detail)
    session.out.print_confirmation(action="reject", queue=queue, seq=seq)
