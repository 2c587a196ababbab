"""`Client`, the synchronous HTTP client of a broker, and `connect`, which creates a client."""

from __future__ import annotations

import _thread
from collections.abc import Callable
from typing import Any, Self, TypeVar, Unpack, cast

from mqlite.client.call import ClientCall
from mqlite.client.retries import Attempt, build_undo_attempt, plan_attempts, was_call_aborted
from mqlite.client.sync_pool import BrokerConnectionPool
from mqlite.client.target import BaseBrokerClient, ClientConfig, ClientOptions
from mqlite.clock import Clock
from mqlite.queue import MQ
from mqlite.requests.base import Request
from mqlite.runtime.interrupts import ThreadCall, run_in_new_thread
from mqlite.wire.responses import BrokerStatus

T = TypeVar("T")
R = TypeVar("R")


class Client(BaseBrokerClient, MQ):
    """The operations of `MQ` on a running broker, for sync callers; see `connect`.

    Threads can share a client. After a fork, the child process opens its own connections.

    Besides the errors of `MQ`, a call can raise:

    - Unavailable, if the broker cannot be reached and nothing was done;
    - OutcomeUnknown, if the response is lost;
    - Unsupported, if the broker lacks the operation;
    - Unauthenticated or PermissionDenied, if the token does not allow the call.
    """

    def __init__(self, endpoint: str, *, token: str = "", **options: Unpack[ClientOptions]) -> None:
        self._attach(ClientConfig(endpoint, token, options))

    def _attach(self, config: ClientConfig) -> None:
        self._target = config
        self._connections = BrokerConnectionPool(config)

    @classmethod
    def of(cls, target: ClientConfig) -> Self:
        """Create a client from a configuration that is already validated."""
        client = cls.__new__(cls)
        client._attach(target)
        return client

    def broker_status(self) -> BrokerStatus:
        """Return the same as `status()`, but typed as `BrokerStatus`. That type also declares the
        broker's `version`, `uptime_ms` and `auth`."""
        return cast(BrokerStatus, self.status())

    def blocking(self) -> Self:
        """Return a new sync client of the same broker. Close the new client separately."""
        return self.of(self._target)

    @property
    def clock(self) -> Clock:
        """The clock on which a received message's `lease_deadline` is measured."""
        return self._target.clock

    def do(self, request: Request[T], /) -> T:
        """Send a request to the broker and return its result."""
        return self._run_with_retries(ClientCall(request))

    def _claim(self, request: Request[T], deliver: Callable[[T], R]) -> R:
        """Sends a request that receives messages, and passes its result to `deliver`.

        If `close` or an interrupt such as KeyboardInterrupt aborts this method, the caller never
        sees the messages. This method then asks the broker to undo the receive, so that the
        messages do not stay leased.
        """
        call = ClientCall(request)
        if call.undo_call is None:
            return deliver(self._run_with_retries(call))
        claim_error: BaseException | None = None
        undo_attempt = build_undo_attempt(call.undo_call)

        def undo_if_aborted() -> None:
            # This function runs in a new thread. If that thread starts late, `_claim` has already
            # raised and reset `claim_error` to None. The error is then unknown, so undo the receive
            # to be safe.
            if claim_error is None or was_call_aborted(claim_error):
                self._connections.send_undo(undo_attempt)

        undo_thread_call = ThreadCall(undo_if_aborted)
        try:
            return deliver(self._run_with_retries(call))
        except BaseException as error:
            # A second KeyboardInterrupt could stop any code here, but cannot reach another thread.
            # So start the undo thread before doing anything else, and let that thread decide
            # whether this error needs an undo.
            claim_error = error
            _thread.start_new_thread(run_in_new_thread, (undo_thread_call,))
            undo_thread_call.wait_briefly()
            raise
        finally:
            claim_error = None  # Break the reference cycle through the traceback.

    def _run_with_retries(self, call: ClientCall[T]) -> T:
        """Runs the call, with retries, and returns its result."""
        config = self._target
        steps = plan_attempts(
            call,
            config.timeouts,
            config.clock,
            config.broker_description,
            config.unknown_fields,
            config.proxy_policy,
            config.permissions,
        )
        step_result: Any = None
        try:
            while True:
                step = steps.send(step_result)
                if isinstance(step, Attempt):
                    step_result = self._connections.send_attempt(step)
                else:
                    step_result = self._connections.sleep_unless_closed(step.seconds)
        except StopIteration as done:
            return done.value  # type: ignore[no-any-return]

    def close(self) -> None:
        self._stop_waiting_for_replies()
        self._notify_receivers_of_close()
        self._connections.close()


def connect(endpoint: str, *, token: str = "", **options: Unpack[ClientOptions]) -> Client:
    """A client of the broker at `endpoint`, an http(s) URL or `mqlite(s)://[token@]host[:port]`;
    `token` overrides the one in the URL.

    Nothing is sent before the first call, so the broker may start later; `status()` checks the
    connection.

    `timeout` is how long a call waits for a response, in addition to its own `wait` (30 s).
    `connect_timeout` limits connecting (5 s). `retry_for` is how long safe operations are retried
    after a lost response (10 s; 0 disables retries). `ssl_context` replaces the default, which
    verifies against the system's authorities; `clock` is for tests. Raises InvalidArgument.
    """
    return Client(endpoint, token=token, **options)
