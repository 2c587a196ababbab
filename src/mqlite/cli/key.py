"""The `mqlite key` commands, which manage access keys."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Final, cast

from mqlite.cli import streams
from mqlite.cli.command import session_command
from mqlite.cli.connect import CommandSession
from mqlite.cli.output import Output, format_value
from mqlite.cli.parsing.parameter_types import Integer, OneOf
from mqlite.cli.parsing.parameters import option
from mqlite.cli.streams import CommandError
from mqlite.cli.times import parse_future_time
from mqlite.errors import MqliteError, OutcomeUnknown
from mqlite.runtime.quoting import quote
from mqlite.types.keys import (
    DEFAULT_KEY_PAGE,
    KEY_SORTS,
    MAX_KEY_PAGE,
    AccessKey,
    CreatedKey,
    KeySort,
    Permission,
    generate_key_id,
)
from mqlite.types.times import from_epoch_ms

_MAX_DATETIME_MS: Final = 253_402_300_799_999
"""The end of the year 9999, the last time that `datetime` can represent."""


@session_command(
    "key create",
    help="Create an access key, and print its secret token: it cannot be shown again.",
)
@option("--name", required=True, help="what it is for; need not be unique")
@option("--permissions", metavar="list", help="send, listen, send,listen, or manage")
@option(
    "--queue",
    "queues",
    multiple=True,
    metavar="queue",
    help="allow only messages of this queue or topic, or of a prefix*; may be repeated",
)
@option(
    "--send",
    multiple=True,
    metavar="queue",
    help="instead of --permissions and --queue: where it may send; may be repeated",
)
@option("--listen", multiple=True, metavar="queue", help="likewise, where it may receive")
@option("--id", "id_", metavar="id", help="its public id (default: a new one)")
@option("--expires", metavar="time", help="RFC 3339 time, or a duration from now (default: never)")
@option(
    "--expires-at-ms", type=Integer(0, _MAX_DATETIME_MS), help="the same in epoch ms (0: never)"
)
def create(
    session: CommandSession,
    name: str,
    permissions: str | None,
    queues: Sequence[str],
    send: Sequence[str],
    listen: Sequence[str],
    id_: str | None,
    expires: str | None,
    expires_at_ms: int | None,
) -> None:
    if permissions is None and not (send or listen):
        raise CommandError("give --permissions, or else --send or --listen")
    if not streams.is_stdout_connected():
        raise CommandError(
            "standard output is closed or the null device, so the token would be lost; no key "
            "was created"
        )
    id_ = generate_key_id() if id_ is None else id_
    # The engine validates the permissions, so unknown ones are passed on unchanged.
    words = [] if permissions is None else permissions.split(",")
    expiry = _expiry(expires, expires_at_ms)
    with session.connect() as mq, _add_key_id_to_errors(id_):
        created = mq.create_key(
            id_,
            name=name,
            permissions=cast("list[Permission]", [word.strip() for word in words]),
            expires_at=expiry,
            queues=queues or None,
            send_queues=send or None,
            listen_queues=listen or None,
        )
    try:
        _show_created(session.out, created)
        # Flush now, so that a write error is raised here, where the key's id can be added to it.
        streams.flush()
    except streams.OutputLost as lost:
        raise streams.OutputLost(f"{lost}: the token is lost, so revoke the key {id_}") from None


def _expiry(expires: str | None, expires_at_ms: int | None) -> datetime | None:
    if expires is None:
        return from_epoch_ms(expires_at_ms) if expires_at_ms else None
    if expires_at_ms is not None:
        raise CommandError("--expires and --expires-at-ms are mutually exclusive")
    return parse_future_time(expires, "--expires", time.time_ns() // 1_000_000)


@contextmanager
def _add_key_id_to_errors(id_: str) -> Iterator[None]:
    """Adds the key's id to errors that leave it unknown whether the key was created, so that the
    user can look the key up.

    Those errors are an interrupt, OutcomeUnknown, and a plain MqliteError, which means an
    unrecognized response. A definite refusal has its own subclass.
    """
    hint = f"the requested key id was {id_}"
    try:
        yield
    except KeyboardInterrupt:
        streams.warn(hint)
        raise
    except MqliteError as error:
        if type(error) not in (MqliteError, OutcomeUnknown):
            raise
        raise CommandError(f"{error} ({hint})") from None


def _show_created(out: Output, created: CreatedKey) -> None:
    """Prints a new key. This is the only place that prints its token."""
    if out.is_json:
        out.print_json(created)
        return
    key = created.key
    out.print_ok(
        f"action=key-create id={key.id} name={format_value(key.name)}"
        f" permissions={','.join(key.permissions)}{_queues_field(key)}"
        f" expires={_time_text(key.expires_at_ms)} token={created.token}"
    )
    streams.print_note("keep the token safe: it cannot be shown again")


@session_command("key list", help="List access keys, without their secrets.")
@option("--after-id", default="", metavar="id", help="continue after this key")
@option(
    "--limit", type=Integer(1, MAX_KEY_PAGE), default=DEFAULT_KEY_PAGE, help="at most this many"
)
@option(
    "--sort", type=OneOf(*KEY_SORTS), default="id_asc", help="id_asc, or newest first: created_desc"
)
def list_keys(session: CommandSession, after_id: str, limit: int, sort: KeySort | None) -> None:
    sort = sort or "id_asc"
    with session.connect() as mq:
        page = mq.list_keys(after_id=after_id, limit=limit, sort=sort)
    if session.out.is_json:
        session.out.print_json(page)
        return
    session.out.print_rows(page.keys, _key_line, empty_text="(no keys)")
    if page.next_after_id:
        session.out.print_line(
            f"more: mqlite key list --sort {sort} --limit {limit} --after-id {page.next_after_id}"
        )


def _queues_field(key: AccessKey) -> str:
    lists = {"queues": key.queues, "send": key.send_queues, "listen": key.listen_queues}
    return "".join(
        f" {field}={','.join(quote(name) if ',' in name else format_value(name) for name in names)}"
        for field, names in lists.items()
        if names is not None
    )


def _key_line(key: AccessKey) -> str:
    return (
        f"{key.id} permissions={','.join(key.permissions):<11}"
        f" created={_time_text(key.created_at_ms)} expires={_time_text(key.expires_at_ms)}"
        f" revoked={_time_text(key.revoked_at_ms)} name={format_value(key.name)}{_queues_field(key)}"
    )


@session_command("key revoke", help="Revoke an access key permanently.")
@option("--id", "id_", required=True, metavar="id", help="its public id")
def revoke(session: CommandSession, id_: str) -> None:
    with session.connect() as mq:
        mq.revoke_key(id_)
    session.out.print_confirmation(action="key-revoke", id=id_)


def _time_text(ms: int) -> str:
    """Formats epoch milliseconds as RFC 3339 in UTC, or as `never` for 0."""
    return from_epoch_ms(ms).strftime("%Y-%m-%dT%H:%M:%SZ") if ms else "never"
