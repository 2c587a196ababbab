"""Counts a broker's HTTP requests and authentication outcomes. Requests are grouped by RPC, the API
operation that they call."""

from __future__ import annotations

from collections.abc import Iterable

from mqlite.observation.histogram import HistogramRecorder
from mqlite.observation.schema import Authentication, HandlerDuration, Http, Requests
from mqlite.observation.vocabulary import (
    AUTHENTICATION_OUTCOMES,
    REQUEST_BUCKET_BOUNDS_S,
    AuthenticationOutcome,
)


class _RpcStatistics:
    """One RPC's request counts and total seconds by response code, and a histogram of its handler's
    duration."""

    __slots__ = ("counts", "handler_durations", "seconds")

    def __init__(self, codes: Iterable[str]) -> None:
        self.counts = dict.fromkeys(codes, 0)
        self.seconds = dict.fromkeys(self.counts, 0.0)
        self.handler_durations = HistogramRecorder(REQUEST_BUCKET_BOUNDS_S)


class RequestMeter:
    """Counts requests to known RPCs only, so that clients cannot create metric labels by inventing
    paths.

    It has no lock, because only the broker's event loop uses it.
    """

    def __init__(
        self, rpcs: Iterable[str], codes: Iterable[str], optional_rpcs: Iterable[str] = ()
    ) -> None:
        """`rpcs` are the names of the RPCs, and `codes` are all possible response codes.

        `optional_rpcs` names further RPCs. Each appears in the metrics only after its first
        request, so that an unused API adds no time series.
        """
        self._codes = tuple(codes)
        self._rpcs = {rpc_name: _RpcStatistics(self._codes) for rpc_name in sorted(rpcs)}
        self._optional_rpcs = frozenset(optional_rpcs)
        self._authentication: dict[AuthenticationOutcome, int] = dict.fromkeys(
            AUTHENTICATION_OUTCOMES, 0
        )

    def count_request(
        self, rpc_name: str, code: str, seconds: float, handler_seconds: float | None
    ) -> None:
        """Counts a finished request, unless its RPC is unknown. `seconds` is its total duration,
        and `handler_seconds` the part after authentication, or None if authentication failed."""
        rpc = self._rpcs.get(rpc_name)
        if rpc is None:
            if rpc_name not in self._optional_rpcs:
                return
            rpc = self._rpcs[rpc_name] = _RpcStatistics(self._codes)
        rpc.counts[code] += 1
        rpc.seconds[code] += seconds
        if handler_seconds is not None:
            rpc.handler_durations.add(handler_seconds)

    def count_authentication(self, outcome: AuthenticationOutcome) -> None:
        """Counts the final outcome of a request's authentication."""
        self._authentication[outcome] += 1

    def snapshot(self, *, only_called: bool = False) -> Http:
        rpcs = [
            (name, rpc)
            for name, rpc in self._rpcs.items()
            if not only_called or any(rpc.counts.values())
        ]
        return Http(
            state="available",
            requests=[
                Requests(rpc=rpc_name, code=code, count=count, duration_seconds=rpc.seconds[code])
                for rpc_name, rpc in rpcs
                for code, count in rpc.counts.items()
            ],
            handlers=[
                HandlerDuration(rpc=rpc_name, duration_seconds=rpc.handler_durations.snapshot())
                for rpc_name, rpc in rpcs
            ],
            authentication=[
                Authentication(outcome=outcome, count=count)
                for outcome, count in self._authentication.items()
            ],
        )
