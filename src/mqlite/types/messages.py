"""Messages, and the results of sending, receiving and settling them."""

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

STATES: Final[tuple[State, ...]] = ("active", "locked", "deferred", "scheduled", "dead_lettered")
RECEIVE_MODES: Final[tuple[ReceiveMode, ...]] = ("peek_lock", "receive_and_delete")

TRACE_PROPERTIES: Final = frozenset({"traceparent", "tracestate", "baggage", "sentry-trace"})
"""They differ between attempts to publish the same message, so an idempotency key ignores them."""


Body = bytes | bytearray | memoryview | str
Lease = tuple[int, str]
"""A sequence number and the lock token that holds it."""


class Leased(Protocol):
    """What knows its lease, as a received message does."""

    @property
    def lease(self) -> Lease: ...


class OutMessage(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A message to send.

    `body` is opaque bytes, at most the queue's size limit (1 MiB by default).
    `message_id` is the dedup key where the queue has a dedup window; `group_id` the
    ordering key; `priority` -1000 to 1000, higher first. Each text field is at most 64 KiB, the
    `properties` at most 1 MiB of JSON.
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


MESSAGE_TEXTS: Final = [each.name for each in fields(OutMessage) if each.type is str]
texts_of: Final = attrgetter(*MESSAGE_TEXTS)


class Publication(OutMessage, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A message to publish to a topic, which assigns its `message_id`.

    Publishing again with the same `idempotency_key` is a duplicate. The message becomes visible
    after `delay_ms`, or at `scheduled_at_ms`, which may be in the past.
    """

    idempotency_key: str = ""
    delay_ms: Int64 | None = None
    scheduled_at_ms: Int64 | None = None


class Published(msgspec.Struct, frozen=True):
    """A published message. If `duplicate` is true, the fields describe the earlier message; it is
    None while the message is only buffered."""

    message_id: str
    scheduled_at_ms: int
    duplicate: bool | None


DeliveryState = State | Literal["completed", "canceled"]


class DeliveryStatus(msgspec.Struct, kw_only=True, frozen=True, omit_defaults=True):
    """The status of a published message in one subscription. `finished_at_ms` is when it was
    completed, canceled or dead-lettered; `reason` is why it was canceled."""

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
    """A published message and its deliveries, sorted by subscription. `conflicts` counts different
    messages published under its key with `wait=False`."""

    message: OutMessage
    idempotency_key: str = ""
    scheduled_at_ms: int = 0
    published_at_ms: int = 0
    conflicts: int = 0
    deliveries: list[DeliveryStatus] = []


class MessageFields(TypedDict, total=False):
    """What a message has beside its body; see `OutMessage`."""

    message_id: str
    group_id: str
    subject: str
    correlation_id: str
    reply_to: str
    content_type: str
    properties: dict[str, str] | None
    priority: int


class SendFields(MessageFields, total=False):
    """What `send` takes beside the body, or `json` in its place: what msgspec can encode, or a
    pydantic model. Its `content_type` is application/json, if none is given."""

    json: Any


class MessageData(msgspec.Struct, omit_defaults=True):
    """A stored message as receive and peek return it; also its form on the wire.

    `lease_ms` is the lease's remaining time when the response was built, so a client needs no
    synchronized clock. `job_id` is empty unless it was enqueued as a job.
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
        """When the lease ends on the broker's clock, capped at the year 9999; None without a lease."""
        return from_epoch_ms(self.locked_until_ms) if self.locked_until_ms else None

    def __repr__(self) -> str:
        """Never the body, the properties or the lock token."""
        return (
            f"<{type(self).__name__} seq_number={self.seq_number} "
            f"{f'state={self.state} ' if self.state else ''}"
            f"delivery_count={self.delivery_count} body={len(self.body)} bytes>"
        )


class Hold(msgspec.Struct, frozen=True, omit_defaults=True):
    """Why a message is not delivered now: a word of `HOLDS`. `until_ms` is when a scheduled message
    is due, or a lease runs out; `seq_number` the message that has to go before it."""

    reason: str
    until_ms: int = 0
    seq_number: int = 0


HOLDS: Final = (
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
"""`ready`: nothing holds it, the next receiver gets it. `behind` another of its group, or of all in
a `strict_fifo` queue. `blocked` and `limited` are states of its job."""


class PeekedMessage(MessageData):
    """A message as `peek` answers it, with what the latest failed delivery said, up to 1000
    characters; `failures` tells all of them. `body_size` is that of a body that was cut.
    `failure_group` is the id of its group, for a dead letter or a retrying message."""

    hold: Hold | None = None
    last_error: str = ""
    last_failed_at_ms: int = 0
    dead_lettered_at_ms: int = 0
    body_size: int = 0
    failure_group: str = ""


class PeekedMessages(list[PeekedMessage]):
    """What `peek` answers. The next page begins at `next_from_seq`, which is 0 where there is none;
    `examined` is how many messages a search looked at."""

    def __init__(
        self, messages: Iterable[PeekedMessage] = (), next_from_seq: int = 0, examined: int = 0
    ) -> None:
        super().__init__(messages)
        self.next_from_seq = next_from_seq
        self.examined = examined


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    """A failed delivery, with the message's counts after it. `error` is the receiver's error text,
    if any. Later failures have higher ids. Workers also report the exception's type, location and
    traceback."""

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
    """Claimed messages, and until when the lease of each surely lasts, in seconds of the handle's
    clock; 0 where there is none."""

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
    """How many dead letters were moved or purged; `complete` is false if the call stopped early.
    `still_canceled` has the ids of up to 1,000 jobs that come after the redriven ones, and do not run."""

    count: int
    complete: bool = True
    still_canceled: tuple[str, ...] = ()
