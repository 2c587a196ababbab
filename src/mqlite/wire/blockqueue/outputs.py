"""Answers of `/v1`."""

from __future__ import annotations

from typing import Annotated, Generic, Literal, TypeVar

import msgspec

from mqlite.wire.blockqueue.fields import DeliveryState, Id, Timestamp, about
from mqlite.wire.blockqueue.inputs import SubscriberOptions

T = TypeVar("T")


class _Output(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Part of an answer. What has a default is left out where it has it."""


class Topic(_Output):
    """A topic."""

    id: Id
    name: str
    paused: Annotated[bool, about("None of its subscribers can claim.")]
    created_at: Timestamp


class Topics(_Output):
    """A page of topics."""

    topics: list[Topic]
    next_cursor: str = ""


class SubscriberStatus(_Output):
    """A subscriber, and how much there is for it."""

    topic_id: Id
    name: str
    unpublished_message: Annotated[int, about("How many deliveries wait, also for their time.")]
    unacked_message: Annotated[int, about("How many are claimed.")]


class Subscribers(_Output):
    """A page of subscribers."""

    subscribers: list[SubscriberStatus]
    next_cursor: str = ""


class SubscriberDetail(SubscriberStatus):
    """A subscriber with its options."""

    paused: bool
    option: SubscriberOptions


class PauseState(_Output):
    """How it is now."""

    paused: bool


class PublishReceipt(_Output):
    """What becomes of a message that was published."""

    message_id: Id
    state: Annotated[
        Literal["admitted", "persisted"], about("Whether it is written already, or will be.")
    ]
    duplicate: Annotated[
        bool | None,
        about("Whether it had been published before under its key. Null: not known yet."),
    ]
    scheduled_at: Annotated[Timestamp, about("When it can be claimed.")]


class MessageDelivery(_Output):
    """How far a subscriber is with a message."""

    subscriber_id: Id
    subscriber: str
    status: DeliveryState
    delivery_count: Annotated[int, about("How often it was claimed.")]
    failure_count: Annotated[int, about("How often it has failed, or its lease ran out.")]
    visible_at: Timestamp
    processed_at: Annotated[Timestamp, about("When it ended, in whatever way.")] = ""
    cancelled_at: Timestamp = ""
    cancel_reason: str = ""


class MessageStatus(_Output):
    """A message, and how far each subscriber is with it."""

    id: Id
    topic_id: Id
    message: str
    priority: int
    scheduled_at: Timestamp
    created_at: Timestamp
    deliveries: list[MessageDelivery]
    headers: dict[str, str] = {}
    correlation_id: str = ""
    idempotency_key: str = ""
    conflicts: Annotated[
        int, about("How often something else was published under its key, without waiting.")
    ] = 0


class CancelledDelivery(_Output):
    """What became of one delivery of a message that was cancelled."""

    message_id: Id
    subscriber_id: Id
    status: DeliveryState


class Delivery(_Output):
    """A message as one subscriber gets it. What is 0 or empty is left out."""

    id: Annotated[Id, about("That of the message.")]
    message: str
    status: DeliveryState
    visible_at: Timestamp
    created_at: Timestamp
    headers: dict[str, str] = {}
    correlation_id: str = ""
    delivery_count: Annotated[int, about("How often it was claimed.")] = 0
    failure_count: Annotated[int, about("How often it has failed, or its lease ran out.")] = 0
    priority: int = 0
    receipt_token: Annotated[str, about("What settles it.")] = ""
    lease_expires_at: Timestamp = ""


class ListedDelivery(Delivery):
    """A delivery in a list."""

    last_error: Annotated[str, about("Why it is a dead letter.")] = ""
    dead_lettered_at: Annotated[Timestamp, about("Since when it is one.")] = ""


class Deliveries(_Output):
    """A page of deliveries."""

    messages: list[ListedDelivery]
    next_cursor: str = ""


class Outcome(_Output):
    """What a delivery is now."""

    status: DeliveryState
    dead_letter: Annotated[
        bool, about("It is a dead letter now, although `status` says pending.")
    ] = False


class Lease(_Output):
    """A lease that was extended."""

    lease_expires_at: Timestamp


class Snoozed(_Output):
    """A delivery that was put off."""

    status: DeliveryState
    visible_at: Timestamp


class ItemOutcome(_Output):
    """What became of one item of a batch."""

    message_id: str
    status: Literal[DeliveryState, "failed"]
    error: Annotated[str, about("Why this item failed; the others have not.")] = ""


class DeliveryError(_Output):
    """One failure of a delivery."""

    id: Id
    message_id: Id
    subscriber_id: Id
    failure_count: Annotated[int, about("How many there had been with it.")]
    error: str
    failed_at: Timestamp


class DeliveryErrors(_Output):
    """A page of failures."""

    errors: list[DeliveryError]
    next_cursor: str = ""


class Schedule(_Output):
    """A schedule."""

    id: Id
    topic_id: Id
    name: str
    cron: str
    timezone: str
    message: str
    headers: dict[str, str]
    priority: int
    misfire_policy: str
    overlap_policy: str
    paused: bool
    version: int
    next_run_at: Timestamp
    created_at: Timestamp
    updated_at: Timestamp
    correlation_id: str = ""


class Schedules(_Output):
    """A page of schedules."""

    schedules: list[Schedule]
    next_cursor: str = ""


class ScheduleRun(_Output):
    """One time that a schedule was due."""

    id: Id
    schedule_id: Id
    scheduled_for: Timestamp
    started_at: Timestamp
    status: Literal["running", "completed", "skipped", "failed"]
    created_at: Timestamp
    message_id: Annotated[Id, about("What it published.")] = ""
    finished_at: Timestamp = ""
    error: str = ""


class ScheduleRuns(_Output):
    """A page of runs."""

    runs: list[ScheduleRun]
    next_cursor: str = ""


class Data(msgspec.Struct, Generic[T]):
    """Every successful answer that has a body."""

    data: T


Code = Literal[
    "validation_error",
    "unauthorized",
    "forbidden",
    "topic_not_found",
    "resource_not_found",
    "method_not_allowed",
    "conflict",
    "buffer_pressure",
    "writer_unhealthy",
    "service_unavailable",
    "internal_error",
]


class Problem(msgspec.Struct, kw_only=True, omit_defaults=True):
    """What went wrong, as RFC 9457 has it."""

    type: Annotated[str, about("A URI that stands for the `code`; there is no page at it.")]
    title: Annotated[str, about("What HTTP calls the status.")]
    status: int
    detail: Annotated[str, about("For people; programs should not look at it.")]
    code: Code
    instance: Annotated[str, about("The path, where it is what is wrong.")] = ""
    reason: Annotated[str, about("Tells apart what shares a `code`.")] = ""
