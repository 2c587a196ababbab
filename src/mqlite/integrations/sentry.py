"""Reports the failures of message handlers to Sentry, as part of the sender's trace."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING

import sentry_sdk
from sentry_sdk.integrations import Integration
from sentry_sdk.scope import add_global_event_processor
from sentry_sdk.utils import event_from_exception

from mqlite.integrations import conventions
from mqlite.integrations.conventions import SpanDescription
from mqlite.receiver.outcomes import InvalidPayload, Outcome
from mqlite.requests import hooks
from mqlite.requests.hooks import HandlerCall, RequestCall

if TYPE_CHECKING:
    from sentry_sdk.traces import Span
    from sentry_sdk.types import Event, Hint

__all__ = ["MqliteIntegration"]

if int(sentry_sdk.VERSION.partition(".")[0]) < 3:
    raise ImportError(
        f"mqlite's Sentry integration needs sentry-sdk 3, but {sentry_sdk.VERSION} is installed:"
        " pip install 'sentry-sdk>=3,<4'"
    )


class MqliteIntegration(Integration):
    """Pass this to `sentry_sdk.init(integrations=[...])` before receivers start.

    Events from handlers omit local variables, because those hold the message's body. With
    `local_variables=True`, events include local variables, except in mqlite's own frames.
    """

    identifier = "mqlite"

    def __init__(self, *, local_variables: bool = False) -> None:
        self.local_variables = local_variables
        hooks.install(_SentryHook())

    @staticmethod
    def setup_once() -> None:
        add_global_event_processor(partial(_remove_local_variables, "mqlite."))


class _SentryHook:
    """The hook that mqlite calls around each request and each handler call. It does nothing unless
    the current Sentry client has the integration."""

    def around_request(self, call: RequestCall) -> AbstractContextManager[None]:
        description = conventions.describe_request(call.request)
        if description and description.type == "send" and _current_integration():
            return _trace_send(description, call)
        return nullcontext()

    def around_handler(self, call: HandlerCall) -> AbstractContextManager[None]:
        integration = _current_integration()
        return _trace_handler(call, integration) if integration else nullcontext()


def _current_integration() -> MqliteIntegration | None:
    client = sentry_sdk.get_client()
    integration: MqliteIntegration | None = client.get_integration(MqliteIntegration)
    return integration


@contextmanager
def _trace_send(description: SpanDescription, call: RequestCall) -> Generator[None]:
    """Adds the trace context to the messages, which are sent at the `yield`. As in Sentry's own
    integrations, a send gets a span only inside another span."""
    inside_span = sentry_sdk.get_current_span() is not None
    with _start_span(description, "queue.publish") if inside_span else nullcontext() as span:
        headers = dict(sentry_sdk.get_current_scope().iter_trace_propagation_headers())
        call.request = conventions.with_trace_context(call.request, headers)
        yield
        if span is not None:
            span.set_attributes({**conventions.assigned_id_attributes(call.request, call.result)})
            if call.error is not None:
                span.status = "error"


@contextmanager
def _trace_handler(call: HandlerCall, integration: MqliteIntegration) -> Generator[None]:
    """Gives a handler call its own scope and span, and reports its failures. The handler runs at
    the `yield`."""
    description = conventions.describe_handler_call(call)
    with sentry_sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        scope.set_tag("mqlite.queue", description.destination)
        scope.set_context("mqlite", description.attributes)
        if not integration.local_variables:
            # The empty prefix matches every module.
            scope.add_event_processor(partial(_remove_local_variables, ""))
        # Drop the span that was current when the receiver started.
        sentry_sdk.get_current_scope().span = None
        sentry_sdk.new_trace()
        # A batch may have several senders, so only a single message continues its sender's trace.
        if len(call.messages) == 1:
            sentry_sdk.continue_trace(call.messages[0].properties)
        with _start_span(description, "queue.process") as span:
            retries = max(message.delivery_count for message in call.messages) - 1
            span.set_attribute("messaging.message.retry.count", retries)
            waited_ms = time.time() * 1000 - min(each.enqueued_at_ms for each in call.messages)
            span.set_attribute("messaging.message.receive.latency", max(waited_ms, 0.0))
            yield
            for error in conventions.handler_exceptions(call):
                span.status = "error"
                if _is_unexpected(error):
                    event, hint = event_from_exception(error, {"type": "mqlite", "handled": False})
                    sentry_sdk.capture_event(event, hint)


def _start_span(description: SpanDescription, op: str) -> Span:
    attributes = {"sentry.op": op, "sentry.origin": "auto.queue.mqlite", **description.attributes}
    return sentry_sdk.start_span(name=description.span_name, attributes=attributes)


def _is_unexpected(error: BaseException) -> bool:
    """Returns whether to report the error as an event.

    A handler's deliberate outcomes and SystemExit are not reported. CancelledError is reported:
    the task has timed out or lost its lease, and the traceback shows where it hung.
    """
    if isinstance(error, Outcome):
        return isinstance(error, InvalidPayload)
    return isinstance(error, Exception | asyncio.CancelledError)


def _remove_local_variables(module_prefix: str, event: Event, hint: Hint) -> Event:
    """Removes local variables from the frames of modules with this name prefix. mqlite's own frames
    hold bodies and tokens."""
    for part in (event.get("exception", {}), event.get("threads", {})):
        for exception_or_thread in part.get("values", ()):
            for frame in (exception_or_thread.get("stacktrace") or {}).get("frames", ()):
                if (frame.get("module") or "").startswith(module_prefix):
                    frame.pop("vars", None)
    return event
