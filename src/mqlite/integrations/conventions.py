"""Describes requests and handler calls in the terms of OpenTelemetry's messaging conventions, which
Sentry also uses.

To keep sensitive data out of traces, the attributes never include a body, a property's value, a
lock token or the text of an error.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple, TypeVar

from msgspec.structs import replace

from mqlite.receiver.outcomes import Abandon, Outcome, Reject
from mqlite.receiver.replies import REPLY_QUEUE_PREFIX as REPLIES
from mqlite.requests import settling
from mqlite.requests.base import Request
from mqlite.requests.hooks import HandlerCall
from mqlite.requests.jobs import Enqueue
from mqlite.requests.publishing import Publish
from mqlite.requests.receiving import Receive, ReceiveDeferred
from mqlite.requests.resumable import Gather
from mqlite.requests.sending import Send
from mqlite.types.messages import TRACE_PROPERTIES, MessageData, OutMessage, Publication

M = TypeVar("M", bound=OutMessage)
SpanAttributes = dict[str, str | int]

_SETTLEMENTS: Final[dict[type, str]] = {
    settling.Complete: "complete",
    settling.CompleteBatch: "complete",
    settling.Abandon: "abandon",
    settling.Release: "release",
    settling.ReleaseBatch: "release",
    settling.Reject: "reject",
    settling.Defer: "defer",
}
_ATTRIBUTE_BY_FIELD: Final = {
    "message_id": "messaging.message.id",
    "correlation_id": "messaging.message.conversation_id",
    "seq_number": "messaging.mqlite.message.seq_number",
    "delivery_count": "messaging.mqlite.message.delivery_count",
    "subject": "messaging.mqlite.message.subject",
    "job_id": "messaging.mqlite.job.id",
}


class SpanDescription(NamedTuple):
    """The operation that a span describes.

    `destination` is the queue or topic, or empty if there are several. `messages` holds the
    operation's messages. For a *settlement*, an operation such as "complete" that ends the leases
    of messages, it holds those leases.
    """

    type: Literal["send", "receive", "process", "settle"]
    name: str
    destination: str
    messages: Sequence[Any] = ()

    @property
    def span_name(self) -> str:
        """The operation and its destination. A reply queue, whose name starts with `REPLIES`, is
        omitted because the rest of its name is random."""
        shows_destination = self.destination and not self.destination.startswith(REPLIES)
        return f"{self.name} {self.destination}" if shows_destination else self.name

    @property
    def attributes(self) -> SpanAttributes:
        common: SpanAttributes = {
            "messaging.system.name": "mqlite",
            "messaging.system": "mqlite",  # the attribute's former name, which Sentry still uses
            "messaging.operation.type": self.type,
            "messaging.operation.name": self.name,
        }
        if self.destination:
            common["messaging.destination.name"] = self.destination
        if self.destination.startswith(REPLIES):
            common["messaging.destination.temporary"] = True
        if len(self.messages) == 1:
            return common | message_id_attributes(self.messages[0])
        return common | {"messaging.batch.message_count": len(self.messages)}


def describe_request(request: Request[Any]) -> SpanDescription | None:
    """Describes a request; returns None unless it sends, receives or settles messages."""
    settlement_name = _SETTLEMENTS.get(type(request))
    match request:
        case Send(queue=str(queue)):
            return SpanDescription("send", "send", queue, request.messages)
        case Publish(topic=str(topic)):
            return SpanDescription("send", "publish", topic, request.messages)
        # `Gather` makes a job wait for child jobs, and may also enqueue them.
        case Enqueue(jobs=jobs) | Gather(jobs=[_, *_] as jobs):
            queue = jobs[0].queue if len({job.queue for job in jobs}) == 1 else ""
            return SpanDescription("send", "enqueue", queue, [job.message for job in jobs])
        case Receive(queue=str(queue)) | ReceiveDeferred(queue=str(queue)):
            return SpanDescription("receive", "receive", queue)
        case settling.Settlement(queue=str(queue)) if settlement_name:
            return SpanDescription("settle", settlement_name, queue, [request])
        case settling.CompleteBatch() | settling.ReleaseBatch() if settlement_name:
            return SpanDescription("settle", settlement_name, request.queue, request.messages)
    return None


def describe_handler_call(call: HandlerCall) -> SpanDescription:
    """Describes a call of a message handler."""
    return SpanDescription("process", "process", call.queue, call.messages)


def message_id_attributes(message: OutMessage | MessageData | settling.LeaseItem) -> SpanAttributes:
    """Returns the attributes that identify a message, omitting missing and empty ones."""
    return {
        name: value
        for field, name in _ATTRIBUTE_BY_FIELD.items()
        if (value := getattr(message, field, 0))
    }


def assigned_id_attributes(request: Request[Any], response: Any) -> SpanAttributes:
    """Returns the ids that mqlite assigned, if the request sent a single message."""
    match request, response:
        case Send(), [seq_number]:
            return {_ATTRIBUTE_BY_FIELD["seq_number"]: seq_number}
        case Publish(), [published]:
            return {_ATTRIBUTE_BY_FIELD["message_id"]: published.message_id}
        case Enqueue(), [job]:
            return {
                _ATTRIBUTE_BY_FIELD["seq_number"]: job.seq_number,
                _ATTRIBUTE_BY_FIELD["job_id"]: job.id,
            }
    return {}


def with_trace_context(request: Request[Any], context: Mapping[str, str]) -> Request[Any]:
    """Returns the request with the trace context added to its messages' properties.

    The messages are copied, because the application may send the originals again.
    """
    match request:
        case Send() | Publish() if context:
            return replace(
                request, messages=[_with_trace_context(each, context) for each in request.messages]
            )
        case Enqueue() | Gather() if context:
            jobs = [
                replace(job, message=_with_trace_context(job.message, context))
                for job in request.jobs
            ]
            return replace(request, jobs=jobs)
    return request


def _with_trace_context(message: M, context: Mapping[str, str]) -> M:
    if (message.properties.keys() & context.keys()) - {"baggage"}:
        # The message already has one of the context's properties, so the sender has set its own
        # trace context. Keep it. "baggage" alone does not count: another tracer may have set it.
        return message
    if isinstance(message, Publication) and message.idempotency_key:
        # A repeated publish has a different trace context, but its properties may differ only in
        # the standard `TRACE_PROPERTIES`. So add no other properties.
        context = {name: value for name, value in context.items() if name in TRACE_PROPERTIES}
    return replace(message, properties={**context, **message.properties})


def handler_exceptions(call: HandlerCall) -> list[BaseException]:
    """Returns the distinct exceptions with which a handler failed.

    An `Abandon` or `Reject` counts as a failure; if it was raised `from` another exception, that
    cause is returned in its place. Other outcomes, and the interruption of a canceled job, are not
    failures.
    """
    errors_by_id: dict[int, BaseException] = {}
    # `outcomes` has each message's outcome, such as `Abandon`, or the handler's exception.
    for message, outcome in zip(call.messages, call.outcomes, strict=True):
        if isinstance(outcome, Abandon | Reject):
            outcome = outcome.__cause__ or outcome
        elif isinstance(outcome, Outcome) or getattr(message, "canceled", False):
            continue
        errors_by_id[id(outcome)] = outcome
    return [*errors_by_id.values()]


def error_type(error: BaseException) -> str:
    error_class = type(error)
    return f"{error_class.__module__}.{error_class.__qualname__}".removeprefix("builtins.")
