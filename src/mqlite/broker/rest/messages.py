"""Publish messages, read their status and cancel them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from mqlite.broker.asgi import Header, mount_prefix
from mqlite.broker.rest.endpoints import EndpointTable, RestReply, RestRequest, first_query_value
from mqlite.durations import format_rfc3339
from mqlite.embedded.dispatch import dispatch_async
from mqlite.engine.ids import encode_row_uuid
from mqlite.engine.messages import delivery_status
from mqlite.errors import InvalidArgument
from mqlite.requests.publishing import Publish
from mqlite.types.messages import DeliveryStatus, Publication, Published
from mqlite.wire.blockqueue import fields, inputs, outputs
from mqlite.wire.blockqueue.fields import DELIVERY_STATE_BY_ENGINE_STATE
from mqlite.wire.blockqueue.notation import format_optional_time, parse_duration_ms, parse_time_ms

# `endpoint` registers a handler with its method, path and required permission. `body` and `data`
# are the types of the request and the response, and `optional` allows an empty body. The docstrings
# of this module and its handlers are published in the OpenAPI document.
TABLE: Final[EndpointTable] = EndpointTable()
endpoint = TABLE.endpoint

_WAIT_FOR_COMMIT_QUERY: Final = "wait_for=commit"
_MAX_CORRELATION_BYTES: Final = 255


def to_publication(payload: inputs.Message, field: str = "") -> Publication:
    """Converts a request's message to a `Publication`. Raises InvalidArgument; `field` is the
    prefix for field names in the error."""
    body = validate_and_encode_body(payload, field)
    _check_text(payload.idempotency_key, f"{field}idempotency_key", fields.MAX_KEY_BYTES)
    if payload.delay and payload.schedule_at:
        raise InvalidArgument(f"{field}delay and {field}schedule_at are mutually exclusive")
    return Publication(
        body=body,
        properties=payload.headers,
        correlation_id=payload.correlation_id,
        idempotency_key=payload.idempotency_key,
        priority=payload.priority,
        delay_ms=parse_duration_ms(payload.delay, f"{field}delay") if payload.delay else None,
        scheduled_at_ms=parse_time_ms(payload.schedule_at, f"{field}schedule_at")
        if payload.schedule_at
        else None,
    )


def validate_and_encode_body(
    payload: inputs.Message | inputs.ScheduleInput, field: str = ""
) -> bytes:
    """Validates the fields that messages and schedules share, and returns the encoded body. Raises
    InvalidArgument."""
    body = payload.message.encode()
    if len(body) > fields.MAX_MESSAGE_BYTES:
        raise InvalidArgument(
            f"{field}message must be at most {fields.MAX_MESSAGE_BYTES} bytes of UTF-8"
        )
    headers = payload.headers
    if headers and len(msgspec.json.encode(headers)) > fields.MAX_HEADERS_BYTES:
        raise InvalidArgument(
            f"{field}headers must be at most {fields.MAX_HEADERS_BYTES} bytes of JSON"
        )
    if headers and any("\0" in text for pair in headers.items() for text in pair):
        raise InvalidArgument(f"{field}headers must not contain NUL characters")
    _check_text(payload.correlation_id, f"{field}correlation_id", _MAX_CORRELATION_BYTES)
    return body


def _check_text(text: str, field: str, max_bytes: int) -> None:
    if text and (len(text.encode()) > max_bytes or "\0" in text):
        raise InvalidArgument(f"{field} must be at most {max_bytes} bytes, without NUL characters")


def should_wait_for_commit(query: str) -> bool:
    """Whether the query string asks to wait for the commit. Raises InvalidArgument."""
    if query in ("", _WAIT_FOR_COMMIT_QUERY):  # The two usual queries need no parsing.
        return bool(query)
    wait_for = first_query_value(query, "wait_for")
    if wait_for not in ("", "commit"):
        raise InvalidArgument("wait_for must be 'commit', or left out")
    return bool(wait_for)


def to_receipt(published: Published) -> outputs.PublishReceipt:
    # `duplicate` is None while the message is only buffered, because a duplicate is detected only
    # when the message is written to the database.
    return outputs.PublishReceipt(
        message_id=published.message_id,
        state="admitted" if published.duplicate is None else "persisted",
        duplicate=published.duplicate,
        scheduled_at=format_rfc3339(published.scheduled_at_ms),
    )


def publish_reply(published: Published, target: str) -> RestReply:
    """Returns the reply for a single published message: 200 if it is committed, or 202 with its
    location if it is only buffered. `target` is the path that it was posted to."""
    if published.duplicate is not None:
        return RestReply(to_receipt(published))
    location = f"{target}/{published.message_id}".encode("latin-1")
    extra_headers: tuple[Header, ...] = ((b"location", location),)
    return RestReply(to_receipt(published), 202, extra_headers)


@endpoint(
    "POST",
    "/topics/{topic}/messages",
    "send",
    body=inputs.Message,
    data=outputs.PublishReceipt,
    statuses=(202, 200, 409, 429),
    query=("wait_for",),
)
async def publish_message(request: RestRequest, payload: inputs.Message) -> RestReply:
    """Publish a message to every subscriber.

    Without `wait_for=commit` the response comes before the message is written.
    """
    [published] = await _publish(request, [to_publication(payload)])
    return publish_reply(published, mount_prefix(request.call.scope) + request.raw_path)


@endpoint(
    "POST",
    "/topics/{topic}/messages/batch",
    "send",
    body=inputs.NewMessages,
    data=list[outputs.PublishReceipt],
    statuses=(202, 200, 409, 429),
    query=("wait_for",),
)
async def publish_messages(request: RestRequest, payload: list[inputs.Message]) -> RestReply:
    """Publish messages, all or none."""
    messages = [to_publication(each, f"[{index}].") for index, each in enumerate(payload)]
    published = await _publish(request, messages)
    return RestReply(
        [to_receipt(each) for each in published],
        200 if should_wait_for_commit(request.query_string) else 202,
    )


async def _publish(request: RestRequest, messages: Sequence[Publication]) -> list[Published]:
    request.call.log_fields = ("topic", request.path_parameters["topic"], "n", len(messages))
    publish = Publish(
        topic=request.path_parameters["topic"],
        messages=[*messages],
        wait=should_wait_for_commit(request.query_string),
    )
    result: list[Published] = await dispatch_async(request.call.core, publish)
    return result


@endpoint("GET", "/topics/{topic}/messages/{id}", "listen", data=outputs.MessageStatus)
async def get_message(request: RestRequest) -> RestReply:
    """Read a message and the status of its deliveries."""
    topic, id_ = request.known_topic, request.path_parameters["id"]
    status = await request.run(delivery_status.get_message(topic.name, id_))
    message = status.message
    return RestReply(
        outputs.MessageStatus(
            id=id_,
            topic_id=topic.uuid,
            message=message.body.decode(errors="replace"),
            headers=message.properties,
            correlation_id=message.correlation_id,
            idempotency_key=status.idempotency_key,
            priority=message.priority,
            scheduled_at=format_rfc3339(status.scheduled_at_ms),
            created_at=format_rfc3339(status.published_at_ms),
            conflicts=status.conflicts,
            deliveries=[_status(each, status.published_at_ms) for each in status.deliveries],
        )
    )


def _status(delivery: DeliveryStatus, published_at: int) -> outputs.MessageDelivery:
    """Converts the status of one delivery to its `/v1` form."""
    finished_at = format_optional_time(delivery.finished_at_ms)
    return outputs.MessageDelivery(
        subscriber_id=subscriber_id(delivery),
        subscriber=delivery.subscription,
        status=DELIVERY_STATE_BY_ENGINE_STATE[delivery.state],
        delivery_count=delivery.delivery_count,
        failure_count=delivery.failure_count,
        # `visible_at_ms` is 0 for a redriven message, so its publication time is shown instead.
        visible_at=format_rfc3339(delivery.visible_at_ms or published_at),
        processed_at=finished_at,
        cancelled_at=finished_at if delivery.state == "canceled" else "",
        cancel_reason=delivery.reason,
    )


def subscriber_id(delivery: DeliveryStatus) -> str:
    # `generation` is the id of the subscription's queue.
    return encode_row_uuid("subscription", int(delivery.generation))


@endpoint(
    "POST",
    "/topics/{topic}/messages/{id}/cancel",
    "manage",
    body=inputs.Cancellation,
    data=list[outputs.CancelledDelivery],
    optional=True,
)
async def cancel_message(request: RestRequest, payload: inputs.Cancellation) -> RestReply:
    """Cancel every delivery of a message that is not finished."""
    id_ = request.path_parameters["id"]
    canceled = await request.run(
        delivery_status.cancel_message(request.path_parameters["topic"], id_, payload.reason)
    )
    return RestReply(
        [
            outputs.CancelledDelivery(
                message_id=id_,
                subscriber_id=subscriber_id(each),
                status=DELIVERY_STATE_BY_ENGINE_STATE[each.state],
            )
            for each in sorted(canceled, key=subscriber_id)
        ]
    )
