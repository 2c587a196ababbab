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
_MAX_REMEMBERED_SPANS: Final = 10_000
"""The maximum number of unsettled messages whose span is remembered. A limit is needed because a
message whose lease is lost is never settled."""


def instrument(tracer_provider: trace.TracerProvider | None = None) -> None:
    """Trace this process's requests to mqlite and its handler calls. Spans go to this provider, or
    to the global one. A second call replaces the first."""
    hooks.install(_TracingHook(tracer_provider))


def uninstrument() -> None:
    """Undo `instrument`, if it was called."""
    hooks.uninstall(_TracingHook)


class _TracingHook:
    """The hook that mqlite calls around each request (`around_request`) and each handler call
    (`around_handler`). The request or handler runs at the `yield` of the context managers below."""

    def __init__(self, provider: trace.TracerProvider | None) -> None:
        self._provider = provider
        self._tracer = trace.get_tracer("mqlite", __version__, provider)
        self._span_by_lock_token: OrderedDict[str, SpanContext] = OrderedDict()
        """The span to which each message's settlement (such as "complete") will link: the handler's
        span, or the sender's if no handler has run. A receiver settles messages on another thread,
        where that span is not the current one. So the span is looked up by the message's lock
        token."""

    def flush(self) -> None:
        provider = self._provider or trace.get_tracer_provider()
        if force_flush := getattr(provider, "force_flush", None):  # Only the SDK has it.
            force_flush()

    def around_request(self, call: RequestCall) -> AbstractContextManager[None]:
        description = conventions.describe_request(call.request)
        if description is None:
            return nullcontext()
        methods_by_type = {
            "send": self._trace_send,
            "receive": self._trace_receive,
            "settle": self._trace_settlement,
        }
        return methods_by_type[description.type](description, call)

    @contextmanager
    def _trace_send(self, description: SpanDescription, call: RequestCall) -> Generator[None]:
        with self._start_span(description) as span:
            carrier: dict[str, str] = {}
            propagate.inject(carrier)
            call.request = conventions.with_trace_context(call.request, carrier)
            yield
            span.set_attributes(conventions.assigned_id_attributes(call.request, call.result))
            _mark_error(span, call.error)

    @contextmanager
    def _trace_receive(self, description: SpanDescription, call: RequestCall) -> Generator[None]:
        """Creates the span after the receive has returned, so that empty polls create none."""
        start_time_ns = time.time_ns()
        yield
        messages = call.result or ()
        failed = isinstance(call.error, Exception) and not isinstance(call.error, Closed)
        if messages or failed:
            description = description._replace(messages=messages)
            links = self._link_and_remember_senders(messages)
            with self._start_span(description, links, start_time_ns=start_time_ns) as span:
                _mark_error(span, call.error)

    @contextmanager
    def around_handler(self, call: HandlerCall) -> Generator[None]:
        """Traces a handler call. Its parent is the sender's span, never the span that was current
        when the receiver started, perhaps days ago."""
        messages = call.messages
        parent = _sender_context(messages[0]) if len(messages) == 1 else Context()
        description = conventions.describe_handler_call(call)
        links = self._link_and_remember_senders(messages)
        with self._start_span(description, links, parent) as span:
            for message in messages:
                # From now on, the settlement links to the handler's span instead of the sender's.
                self._remember_for_settlement(message, span.get_span_context())
            yield
            errors = conventions.handler_exceptions(call)
            _mark_error(span, errors[0] if errors else None)

    @contextmanager
    def _trace_settlement(self, description: SpanDescription, call: RequestCall) -> Generator[None]:
        links = [
            Link(span_context, conventions.message_id_attributes(lease))
            for lease in description.messages
            if (span_context := self._span_by_lock_token.pop(lease.lock_token, None))
        ]
        parent = None
        has_no_current_span = not trace.get_current_span().get_span_context().is_valid
        # Outside any span, make the settlement a child of its messages' span, if they share one.
        if has_no_current_span and len({link.context.span_id for link in links}) == 1:
            parent = trace.set_span_in_context(NonRecordingSpan(links[0].context))
        with self._start_span(description, links, parent) as span:
            yield
            # A batch settlement reports a lost lease in its list of results instead of raising.
            lease_lost = isinstance(call.result, list) and not all(each.ok for each in call.result)
            _mark_error(span, LockLost() if lease_lost else call.error)

    @contextmanager
    def _start_span(
        self,
        description: SpanDescription,
        links: Sequence[Link] = (),
        parent: Context | None = None,
        start_time_ns: int | None = None,
    ) -> Generator[Span]:
        """Starts a span and makes it current for the block, with the baggage of its parent."""
        span = self._tracer.start_span(
            description.span_name,
            context=parent,
            kind=_SPAN_KINDS[description.type],
            attributes=description.attributes,
            links=links,
            start_time=start_time_ns,
        )
        token = context.attach(trace.set_span_in_context(span, parent))
        try:
            yield span
        finally:
            context.detach(token)
            span.end()

    def _link_and_remember_senders(self, messages: Sequence[MessageData]) -> list[Link]:
        """Returns links to the spans that sent these messages, and remembers those spans for the
        settlement."""
        links = []
        for message in messages:
            sender = trace.get_current_span(_sender_context(message)).get_span_context()
            if sender.is_valid:
                links.append(Link(sender, conventions.message_id_attributes(message)))
                self._remember_for_settlement(message, sender)
        return links

    def _remember_for_settlement(self, message: MessageData, span: SpanContext) -> None:
        self._span_by_lock_token[message.lock_token] = span
        if len(self._span_by_lock_token) > _MAX_REMEMBERED_SPANS:
            self._span_by_lock_token.popitem(last=False)  # the oldest


def _sender_context(message: MessageData) -> Context:
    """Returns the trace context that the sender stored in the message's properties."""
    return propagate.extract(message.properties, Context())


def _mark_error(span: Span, error: BaseException | None) -> None:
    """Marks the span as failed. Only the error's type is recorded, because its text often quotes
    the body."""
    if error is not None:
        span.set_attribute("error.type", conventions.error_type(error))
        span.set_status(StatusCode.ERROR)
