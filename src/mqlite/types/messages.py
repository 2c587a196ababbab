"""Messages, and the results of sending, receiving and settling them.

A receiver holds a *lease* on each message that it receives: a lock that ends after some time. It
*settles* the message by reporting an outcome, for example by completing or rejecting it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from datetime import datetime
from operator import attrgetter
from typing import Any, Final, Literal, Protocol, TypedDict

import msgspec
from msgspec.structs import fields

from mqlite.types.integers import Int64
from mqlite.types.times import from_epoch_ms

State = Literal["active", "locked", "deferred", "scheduled", "dead_lettered"]
ReceiveMode = Literal["peek_lock", "receive_and_delete"]

MESSAGE_STATES: Final[tuple[State, ...]] = (
    "active",
    "locked",
    "deferred",
    "scheduled",
    "dead_lettered",
)
RECEIVE_MODES: Final[tuple[ReceiveMode, ...]] = ("peek_lock", "receive_and_delete")

TRACE_PROPERTIES: Final = frozenset({"traceparent", "tracestate", "baggage", "sentry-trace"})
"""Tracing properties. They differ between retries of a publish, so the check for duplicates ignores
them."""


Body = bytes | bytearray | memoryview | str
Lease = tuple[int, str]
"""A message's sequence number and lock token."""


class Leased(Protocol):
    """An object that has a `lease`, such as a received message."""

    @property
    def lease(self) -> Lease: ...


class OutMessage(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A message to send.

    `body` is opaque bytes, up to the queue's size limit (1 MiB by default). `message_id` is the
    deduplication key if the queue has a dedup window. `group_id` is the ordering key. `priority` is
    from -1000 to 1000, and higher priorities are delivered first. Each text field is at most 64
    KiB, and the `properties` are at most 1 MiB of JSON.
    """

    body: bytes = b""
    message_id: str = ""
    group_id: str = ""
    subject: str = ""
    correlation_id: str = ""
    reply_to: str = ""
    content_type: str = ""
    properties: dict[str, str] = {}
    priority: Int64 = 0


MESSAGE_TEXT_FIELDS: Final = [each.name for each in fields(OutMessage) if each.type is str]
get_text_fields: Final = attrgetter(*MESSAGE_TEXT_FIELDS)
"""Returns the values of a message's text fields, as a tuple."""


class Publication(OutMessage, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A message to publish to a topic, which assigns its `message_id`.

    Publishing again with the same `idempotency_key` is a duplicate. The message becomes visible
    after `delay_ms`, or at `scheduled_at_ms`, which may be in the past.
    """

    idempotency_key: str = ""
    delay_ms: Int64 | None = None
    scheduled_at_ms: Int64 | None = None


class Published(msgspec.Struct, frozen=True):
    """The result of a publish. If `duplicate` is true, the fields describe the earlier message.
    `duplicate` is None if the message is only buffered so far."""

    message_id: str
    scheduled_at_ms: int
    duplicate: bool | None


DeliveryState = State | Literal["completed", "canceled"]


class DeliveryStatus(msgspec.Struct, kw_only=True, frozen=True, omit_defaults=True):
    """The status of a published message in one subscription.

    `generation` distinguishes the subscription from earlier ones of the same name. `finished_at_ms`
    is when the message was completed, canceled or dead-lettered; `reason` is why it was canceled.
    """

    subscription: str
    generation: str
    seq_number: int
    state: DeliveryState
    delivery_count: int = 0
    failure_count: int = 0
    visible_at_ms: int = 0
    finished_at_ms: int = 0
    reason: str = ""


class MessageStatus(msgspec.Struct, kw_only=True, frozen=True, omit_defaults=True):
    """A published message and its deliveries, sorted by subscription.

    `conflicts` counts later publishes that reused the `idempotency_key` with different content and
    `wait=False`. Their messages were dropped.
    """

    message: OutMessage
    idempotency_key: str = ""
    scheduled_at_ms: int = 0
    published_at_ms: int = 0
    conflicts: int = 0
    deliveries: list[DeliveryStatus] = []


class MessageFields(TypedDict, total=False):
    """The fields of a message other than its body; see `OutMessage`."""

    message_id: str
    group_id: str
    subject: str
    correlation_id: str
    reply_to: str
    content_type: str
    properties: dict[str, str] | None
    priority: int


class SendFields(MessageFields, total=False):
    """The keyword arguments of `send`.

    `json` replaces the body, and takes a pydantic model or anything that msgspec can encode. With
    it, `content_type` defaults to application/json.
    """

    json: Any


class MessageData(msgspec.Struct, omit_defaults=True):
    """A stored message, as receive and peek return it. The struct is also its JSON form.

    `lease_ms` is the lease's remaining time when the response was built, so a client needs no
    synchronized clock. `job_id` is empty unless the message was enqueued as a job.
    """

    seq_number: int = 0
    enqueued_at_ms: int = 0
    expires_at_ms: int = 0
    visible_at_ms: int = 0
    locked_until_ms: int = 0
    delivery_count: int = 0
    lock_token: str = ""
    state: str = ""
    dead_letter_reason: str = ""
    dead_letter_description: str = ""
    message_id: str = ""
    correlation_id: str = ""
    reply_to: str = ""
    group_id: str = ""
    content_type: str = ""
    subject: str = ""
    properties: dict[str, str] = {}
    body: bytes = b""
    priority: int = 0
    failure_count: int = 0
    lease_ms: int = 0
    job_id: str = ""

    @property
    def text(self) -> str:
        """The body as UTF-8 text. Raises UnicodeDecodeError."""
        return self.body.decode()

    def json(self) -> Any:
        """The body decoded as JSON. Raises ValueError."""
        return json.loads(self.body)

    @property
    def enqueued_at(self) -> datetime:
        return from_epoch_ms(self.enqueued_at_ms)

    @property
    def locked_until(self) -> datetime | None:
        """When the lease ends on the broker's clock, capped at the year 9999; None without a
        lease."""
        return from_epoch_ms(self.locked_until_ms) if self.locked_until_ms else None

    def __repr__(self) -> str:
        """Omits the body, the properties and the lock token, which may be confidential."""
        return (
            f"<{type(self).__name__} seq_number={self.seq_number} "
            f"{f'state={self.state} ' if self.state else ''}"
            f"delivery_count={self.delivery_count} body={len(self.body)} bytes>"
        )


class Hold(msgspec.Struct, frozen=True, omit_defaults=True):
    """Why a message is not being delivered now; `reason` is one of `HOLD_REASONS`. `until_ms` is
    when a scheduled message is due or a lease expires. `seq_number` is the message that must be
    delivered first."""

    reason: str
    until_ms: int = 0
    seq_number: int = 0


HOLD_REASONS: Final = (
    "ready",
    "queue_paused",
    "topic_paused",
    "scheduled",
    "locked",
    "behind",
    "deferred",
    "blocked",
    "limited",
    "expired",
    "dead_lettered",
)
"""The values of `Hold.reason`.

`ready` means that the message can be received now. `behind` means that an earlier message of its
group or `strict_fifo` queue comes first. `blocked` and `limited` are states of its job.
"""


class PeekedMessage(MessageData):
    """A message as `peek` returns it.

    `last_error` is the first 1000 characters of the latest failure's error; the method `failures`
    of `MQ` lists all failures. `body_size` is the full size of a truncated body. For a dead letter
    or a retrying message, `failure_group` is the id of its `FailureGroup`.
    """

    hold: Hold | None = None
    last_error: str = ""
    last_failed_at_ms: int = 0
    dead_lettered_at_ms: int = 0
    body_size: int = 0
    failure_group: str = ""


class PeekedMessages(list[PeekedMessage]):
    """The result of `peek`. The next page starts at `next_from_seq`, which is 0 at the end.
    `examined` is how many messages a search checked."""

    def __init__(
        self, messages: Iterable[PeekedMessage] = (), next_from_seq: int = 0, examined: int = 0
    ) -> None:
        super().__init__(messages)
        self.next_from_seq = next_from_seq
        self.examined = examined


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    """A failed delivery. `failure_count` and `delivery_count` are the message's counts after this
    failure. `error` is the receiver's error text, if any. Later failures have higher ids. Workers
    also report the exception's type, location and traceback."""

    id: int
    failure_count: int
    delivery_count: int
    failed_at_ms: int
    error: str
    error_type: str = ""
    location: str = ""
    traceback: str = ""

    @property
    def failed_at(self) -> datetime:
        return from_epoch_ms(self.failed_at_ms)


class Received(msgspec.Struct, frozen=True):
    """The messages of one receive. For each message, `deadlines` has the time until which its lease
    is certain to last, or 0 without a lease. The times are in seconds on the receiving `MQ`
    object's clock."""

    messages: list[MessageData]
    deadlines: list[float]


class SettleResult(msgspec.Struct, frozen=True):
    """The result for one message of a batch settlement. `ok` is false if the lease was lost."""

    seq_number: int
    ok: bool


class RenewResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result for one message of a renewal, with the committed deadline.

    `lease_deadline` is computed locally, as for a message, and is not sent over HTTP.
    """

    seq_number: int
    ok: bool
    locked_until_ms: int = 0
    lease_ms: int = 0
    lease_deadline: float = 0.0


class MoveResult(msgspec.Struct, frozen=True):
    """How many dead letters were redriven or purged; `complete` is false if the call stopped early.

    When a job fails, the jobs that depend on it are canceled, and a redrive does not restore them.
    `still_canceled` has the ids of up to 1,000 such jobs.
    """

    count: int
    complete: bool = True
    still_canceled: tuple[str, ...] = ()
