"""OpenTelemetry spans for the messages that this process sends, receives, handles and settles."""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Generator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final

from opentelemetry import context, propagate, trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, NonRecordingSpan, Span, SpanContext, SpanKind, StatusCode

from mqlite import __version__
from mqlite.errors import Closed, LockLost
from mqlite.integrations import conventions
from mqlite.integrations.conventions import SpanDescription
from mqlite.requests import hooks
from mqlite.requests.hooks import HandlerCall, RequestCall
from mqlite.types.messages import MessageData

__all__ = ["instrument", "uninstrument"]

_SPAN_KINDS: Final = {
    "send": SpanKind.PRODUCER,
    "receive": SpanKind.CLIENT,
    "process": SpanKind.CONSUMER,
    "settle": SpanKind.CLIENT,
}
_MAX_REMEMBERED: Final = 10_000
"""The maximum number of unsettled messages whose span is remembered. A limit is needed because a
message whose lease is lost is never settled."""


def instrument(tracer_provider: trace.TracerProvider | None = None) -> None:
    """Trace all handles of this process, and the handlers of receivers that start from now on, with
    this provider or the global one. A second call replaces the first."""
    hooks.install(_Spans(trace.get_tracer("mqlite", __version__, tracer_provider)))


def uninstrument() -> None:
    """Undo `instrument`, if it was called."""
    hooks.uninstall(_Spans)


class _Spans:
    """The hook that mqlite calls around each request (`around_request`) and each handler call
    (`around_handler`). The request or handler runs at the `yield` of the context managers below."""

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer
        self._unsettled: OrderedDict[str, SpanContext] = OrderedDict()
        """By lock token, the span to which each unsettled message's settlement will link: the
        handler's span, or the sender's if no handler has run. A receiver settles on another thread,
        so the token is the only way to find that span."""

    def around_request(self, call: RequestCall) -> AbstractContextManager[None]:
        activity = conventions.describe_request(call.request)
        if activity is None:
            return nullcontext()
        methods_by_type = {
            "send": self._sending,
            "receive": self._receiving,
            "settle": self._settling,
        }
        return methods_by_type[activity.type](activity, call)

    @contextmanager
    def _sending(self, activity: SpanDescription, call: RequestCall) -> Generator[None]:
        with self._span(activity) as span:
            carrier: dict[str, str] = {}
            propagate.inject(carrier)
            call.request = conventions.with_trace_context(call.request, carrier)
            yield
            span.set_attributes(conventions.assigned_id_attributes(call.request, call.result))
            _mark_error(span, call.error)

    @contextmanager
    def _receiving(self, activity: SpanDescription, call: RequestCall) -> Generator[None]:
        """Creates the span after the receive has returned, so that empty polls create none."""
        start_time_ns = time.time_ns()
        yield
        messages = call.result or ()
        failed = isinstance(call.error, Exception) and not isinstance(call.error, Closed)
        if messages or failed:
            activity = activity._replace(messages=messages)
            with self._span(activity, self._link(messages), start_time_ns=start_time_ns) as span:
                _mark_error(span, call.error)

    @contextmanager
    def around_handler(self, call: HandlerCall) -> Generator[None]:
        """Traces a handler call. Its parent is the sender's span, never the span that was current
        when the receiver started, perhaps days ago."""
        messages = call.messages
        parent = _sender_context(messages[0]) if len(messages) == 1 else Context()
        with self._span(
            conventions.describe_handler_call(call), self._link(messages), parent
        ) as span:
            for message in messages:
                # This replaces the sender's span, which `_link` has just remembered.
                self._remember(message, span.get_span_context())
            yield
            _mark_error(span, next(iter(conventions.handler_exceptions(call)), None))

    @contextmanager
    def _settling(self, activity: SpanDescription, call: RequestCall) -> Generator[None]:
        links = [
            Link(span_context, conventions.message_id_attributes(lease))
            for lease in activity.messages
            if (span_context := self._unsettled.pop(lease.lock_token, None))
        ]
        parent = None
        has_no_current_span = not trace.get_current_span().get_span_context().is_valid
        # Outside any span, make the settlement a child of its messages' span, if they share one.
        if has_no_current_span and len({link.context.span_id for link in links}) == 1:
            parent = trace.set_span_in_context(NonRecordingSpan(links[0].context))
        with self._span(activity, links, parent) as span:
            yield
            # A batch settlement reports a lost lease in its list of results instead of raising.
            lease_lost = isinstance(call.result, list) and not all(each.ok for each in call.result)
            _mark_error(span, LockLost() if lease_lost else call.error)

    @contextmanager
    def _span(
        self,
        activity: SpanDescription,
        links: Sequence[Link] = (),
        parent: Context | None = None,
        start_time_ns: int | None = None,
    ) -> Generator[Span]:
        """Starts a span and makes it current for the block, with the baggage of its parent."""
        span = self._tracer.start_span(
            activity.span_name,
            parent,
            _SPAN_KINDS[activity.type],
            activity.attributes,
            links,
            start_time_ns,
        )
        token = context.attach(trace.set_span_in_context(span, parent))
        try:
            yield span
        finally:
            context.detach(token)
            span.end()

    def _link(self, messages: Sequence[MessageData]) -> list[Link]:
        """Returns links to the spans that sent these messages, and remembers those spans for the
        settlement."""
        links = []
        for message in messages:
            sender = trace.get_current_span(_sender_context(message)).get_span_context()
            if sender.is_valid:
                links.append(Link(sender, conventions.message_id_attributes(message)))
                self._remember(message, sender)
        return links

    def _remember(self, message: MessageData, span: SpanContext) -> None:
        self._unsettled[message.lock_token] = span
        if len(self._unsettled) > _MAX_REMEMBERED:
            self._unsettled.popitem(last=False)


def _sender_context(message: MessageData) -> Context:
    """Returns the trace context that the sender stored in the message's properties."""
    return propagate.extract(message.properties, Context())


def _mark_error(span: Span, error: BaseException | None) -> None:
    """Marks the span as failed. Only the error's type is recorded, because its text often quotes
    the body."""
    if error is not None:
        span.set_attribute("error.type", conventions.error_type(error))
        span.set_status(StatusCode.ERROR)
