"""The iterators that `follow` returns.

An iterator remembers its *position* in the broadcast log. Each call returns one item:

1. If values of the latest page are still unread, the call returns the oldest one.
2. Otherwise it needs the page after its position. A new iterator, or one that is far behind,
   requests that page itself. So does one whose heartbeat is due before the feed can confirm its
   position. Any other waits in its handle's `Feed`, where one request serves all iterators; see
   `broadcast_feed.py`.
3. The iterator moves to the page's end, and keeps the values of its own channels. If there are
   none, it repeats step 2, or returns a heartbeat once that is due.

The request, `ReadBroadcasts`, is a long poll. `embedded/watches.py` serves it, in this process or
in the broker: it reads the log again whenever a commit announces `NEW_BROADCAST`. The iterators and
their feed always stay in the caller's process.

`_BroadcastCursor` has the three rules, and does no I/O: its generators yield requests and pauses. The
sync and the async iterator carry them out.

The iterators are classes and not generators, because an exception would end a generator. After a
timeout or Ctrl-C, the caller's next call would then look like the end of the broadcasts.
"""

from __future__ import annotations

import _thread
import threading
from collections.abc import AsyncGenerator, Generator, Sequence
from time import monotonic
from typing import Any, Final, NoReturn, TypeVar

import msgspec

from mqlite.api.broadcast_feed import Feed, FeedWaiter, JoinOutcome
from mqlite.clock import Clock
from mqlite.durations import MAX_MS, to_ms
from mqlite.errors import NOT_A_BROKER, Closed, MqliteError, OutcomeUnknown, Unavailable
from mqlite.positions import parse_position
from mqlite.requests import checks
from mqlite.requests.base import AsyncRequestRunner, PollPause, RequestRunner
from mqlite.requests.broadcasts import ReadBroadcasts
from mqlite.runtime.backoff import HALF_TO_FULL, backoff
from mqlite.runtime.interrupts import InterruptibleEvent, InterruptSafeLogger, run_in_new_thread
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.safe_logging import get_logger
from mqlite.types.broadcasts import (
    MAX_FOLLOWED_CHANNELS,
    Broadcast,
    BroadcastPage,
    StoredBroadcast,
)
from mqlite.types.limits import MAX_WAIT_MS
from mqlite.types.times import Duration

_SHORT_WAIT_MS: Final = 1000
"""How long the reader's request waits if iterators have heartbeats. A heartbeat needs a read that
ends after it has fallen due, so it can be late by this much."""
_READ_INTERVAL_S: Final = 0.005
"""How long the reader lets further values collect after it has got some. At high rates, a read for
each value would take most of the processor. This pause is in real time, so that a test need not
advance its clock."""
_FIRST_PAUSE_MS: Final = 100
_LONGEST_PAUSE_MS: Final = 2000
"""During an outage, the pause between two tries grows from the first value to the longest."""
_ALREADY_RUNNING: Final = "this loop is already waiting for an item; call follow for each consumer"
_logger: Final = InterruptSafeLogger(get_logger("mqlite"))

T = TypeVar("T")
_Steps = Generator[ReadBroadcasts | PollPause | int, Any, T]
"""A generator that an iterator's `_run` drives. It yields one of these:

- A request. The generator is sent the page, or gets the error.
- A `PollPause`, which is a short pause in real time.
- A number of milliseconds to sleep on the handle's clock, unless the feed wakes the waiter sooner.
"""


class _BroadcastCursor:
    """One iterator's position, and the rules by which it advances. Raises InvalidArgument."""

    def __init__(
        self, mq: Any, channels: Sequence[str], after: str | None, heartbeat: Duration | None
    ) -> None:
        self._channels = frozenset(checks.validate_text(each, "channel") for each in channels)
        checks.validate_integer(
            len(self._channels), "the number of channels", 1, MAX_FOLLOWED_CHANNELS
        )
        self._position = "" if after is None else checks.validate_text(after, "after").strip()
        """Where the next read begins. The values in `_unread` come before it."""
        if self._position:
            parse_position(self._position)
        self._heartbeat_ms = MAX_MS if heartbeat is None else to_ms(heartbeat, "heartbeat")
        self._mq = mq
        self._feed: Feed | None = None
        """Keeps the feed alive between the caller's calls."""
        self._unread: list[StoredBroadcast | Broadcast] = []
        """The values, or the reset, that the caller has yet to get, newest first."""
        self._must_read_alone = True
        """Whether the feed cannot serve this iterator, which is new or far behind."""
        self._has_reached_database = False
        """Whether any request of this iterator has succeeded; see `_is_outage`."""
        self._is_closed = False
        self._is_running = False
        """Whether a call for an item is in progress. A concurrent one would get the same values."""

    @property
    def _clock(self) -> Clock:
        clock: Clock = self._mq.clock  # The handle of an `App` changes its clock when it opens.
        return clock

    def _new_waiter(
        self,
        wake_up: threading.Event | asyncio.Event,
        event_loop: asyncio.AbstractEventLoop | None = None,
    ) -> FeedWaiter:
        """Returns the waiter for one call. It has not joined the feed yet."""
        self._feed = Feed.of(self._mq, event_loop)
        if _SHORT_WAIT_MS <= self._heartbeat_ms < MAX_MS:
            self._feed.has_heartbeats = True
        return FeedWaiter(self._feed, self._channels, wake_up)

    def _close(self, error: Any, value: Any) -> NoReturn:
        """Ends the iterator, and raises the error as a generator's `throw` does."""
        self._is_closed, self._feed, self._unread = True, None, []
        raise error if value is None else value

    def _take(self) -> Broadcast:
        """Returns the next unread item. No call follows its removal, so Ctrl-C cannot lose it."""
        item = self._unread[-1]
        if isinstance(item, StoredBroadcast):
            value = msgspec.json.decode(item.value)  # Each iterator gets a copy that it may change.
            item = Broadcast(
                kind="value", position=item.position, channel=item.channel, value=value
            )
        del self._unread[-1]
        return item

    def _wait(self, waiter: FeedWaiter) -> _Steps[Broadcast | None]:
        """Gets pages until one has an item for this iterator, which goes into `_unread`. Returns a
        heartbeat if that falls due first, and otherwise None."""
        heartbeat_at_ms = self._clock.elapsed() + self._heartbeat_ms
        is_newest = False
        while not self._unread:
            outcome = self._join(waiter, heartbeat_at_ms, is_newest=is_newest)
            if outcome == "read_alone":
                earlier_position = self._position
                yield from self._read_alone(waiter)
                is_newest = self._position == earlier_position
                is_heartbeat_due = self._clock.elapsed() >= heartbeat_at_ms
                # A heartbeat promises that the caller has missed nothing, so no page may be left.
                has_heartbeat = is_heartbeat_due and not (self._unread or self._must_read_alone)
            else:
                is_newest, has_heartbeat = False, outcome == "heartbeat"
                yield from self._use_feed(waiter, outcome, heartbeat_at_ms)
            if has_heartbeat:
                return Broadcast(kind="heartbeat", position=self._position)
        return None

    def _join(self, waiter: FeedWaiter, heartbeat_at_ms: int, *, is_newest: bool) -> JoinOutcome:
        """Joins the feed, unless this iterator must read alone. Returns what to do next."""
        now_ms = self._clock.elapsed()
        # The feed's reads are too rare for a short heartbeat. They might also have begun before
        # the caller's latest broadcast, which a test with `heartbeat=0` expects to get.
        can_feed_confirm = self._heartbeat_ms >= _SHORT_WAIT_MS and not waiter.feed.is_request_long
        if self._must_read_alone or (now_ms >= heartbeat_at_ms and not can_feed_confirm):
            return "read_alone"
        return waiter.feed.join(
            waiter,
            self._position,
            is_newest=is_newest,
            heartbeat_at_ms=heartbeat_at_ms,
            now_ms=now_ms,
        )

    def _read_alone(self, waiter: FeedWaiter) -> _Steps[None]:
        """Requests one page of this iterator's channels, without waiting for new values."""
        waiter.feed.pass_on_reading()  # This iterator may have been the reader until now.
        page = yield from self._read(waiter, self._position, [*self._channels], wait_ms=0)
        self._advance(page)
        self._must_read_alone = page.has_more

    def _use_feed(
        self, waiter: FeedWaiter, outcome: JoinOutcome, heartbeat_at_ms: int
    ) -> _Steps[None]:
        """Reads for the feed or sleeps, if `outcome` says so. Then leaves the feed, and advances by
        the page that the waiter has got."""
        feed = waiter.feed
        until_heartbeat_ms = heartbeat_at_ms - self._clock.elapsed()
        if outcome == "read":
            longest_ms = MAX_WAIT_MS if feed.is_request_long else _SHORT_WAIT_MS
            wait_ms = min(max(until_heartbeat_ms, 0), longest_ms)
            if (pause_s := feed.last_values_at + _READ_INTERVAL_S - monotonic()) > 0:
                yield PollPause(pause_s)
            page = yield from self._read(waiter, feed.position, [], wait_ms)
            feed.deliver(page, self._clock.elapsed())
        elif outcome == "sleep":
            # A heartbeat that is due already needs the reader's next page, which wakes the waiter.
            yield MAX_WAIT_MS if waiter.is_heartbeat_due else min(until_heartbeat_ms, MAX_WAIT_MS)
        feed.leave(waiter)
        if waiter.page is not None:
            self._advance(waiter.page)
        elif not feed.has(self._position):
            # The position seemed to be ahead of the feed, but a restore may have removed it.
            self._must_read_alone = True

    def _advance(self, page: BroadcastPage) -> None:
        """Moves to the end of a page, and keeps its reset or the followed channels' values."""
        unread: list[StoredBroadcast | Broadcast]
        if page.reset:
            unread = [Broadcast(kind="reset", position=page.position)]
        else:
            unread = [event for event in reversed(page.events) if event.channel in self._channels]
        self._position, self._unread = page.position, unread  # Ctrl-C cannot separate the two.

    def _read(
        self, waiter: FeedWaiter, after: str, channels: list[str], wait_ms: int
    ) -> _Steps[BroadcastPage]:
        """Returns the page after a position, and retries until an outage ends. Empty `channels`
        mean all. A retry does not wait for new values, so that the outage's end shows early."""
        failure_count = 0
        while True:
            try:
                page: BroadcastPage = yield ReadBroadcasts(
                    after=after, channels=channels, wait_time_ms=0 if failure_count else wait_ms
                )
            except MqliteError as error:
                if not self._is_outage(error):
                    raise
                was_failing, waiter.feed.is_failing = waiter.feed.is_failing, True
                if not was_failing:
                    _logger.warning("cannot read broadcasts; retrying: %s", error)
            else:
                self._has_reached_database, waiter.feed.is_failing = True, False
                return page
            failure_count += 1
            waiter.wake_up.clear()
            yield int(backoff(failure_count, _FIRST_PAUSE_MS, _LONGEST_PAUSE_MS, HALF_TO_FULL))

    def _is_outage(self, error: MqliteError) -> bool:
        """Whether to retry. A doubtful error ends the iterator only if no request has succeeded
        yet, because it then points to a mistake in the set-up, such as a wrong address or token."""
        if isinstance(error, Closed):
            return False
        if isinstance(error, Unavailable):
            is_doubtful = error.reason in ("storage", "database_gone") and not error.retry_after
            return self._has_reached_database or not is_doubtful
        if isinstance(error, OutcomeUnknown):  # A store raises it for a lost read too.
            return True
        # An error without a class of its own is an internal error, or a proxy's page.
        is_unexplained = type(error) is MqliteError or error._reason == NOT_A_BROKER
        return is_unexplained and self._has_reached_database


class BroadcastIterator(_BroadcastCursor, Generator[Broadcast, None, None]):
    """A loop over broadcasts, for one thread at a time."""

    _mq: RequestRunner

    def send(self, _value: None, /) -> Broadcast:
        if self._is_closed:
            raise StopIteration
        if self._is_running:
            raise RuntimeError(_ALREADY_RUNNING)
        try:
            self._is_running = True
            heartbeat = None if self._unread else self._wait_in_feed()
            return heartbeat or self._take()
        finally:
            self._is_running = False

    def throw(self, error: Any, value: Any = None, _traceback: Any = None, /) -> NoReturn:
        self._close(error, value)

    def _wait_in_feed(self) -> Broadcast | None:
        wake_up = InterruptibleEvent()
        waiter = self._new_waiter(wake_up)
        unregister = waiter.unregister
        try:
            heartbeat = self._run(self._wait(waiter), wake_up)
            unregister()
        except BaseException:
            # Unregister in another thread, where a second KeyboardInterrupt cannot stop it.
            _thread.start_new_thread(run_in_new_thread, (unregister,))
            raise
        return heartbeat

    def _run(self, steps: _Steps[T], wake_up: threading.Event) -> T:
        """Carries out what the generator yields, and returns its result."""
        try:
            step = next(steps)
            while True:
                page = None
                try:
                    if isinstance(step, int):
                        self._clock.wait(self._clock.now() + step, wake_up)
                    elif isinstance(step, PollPause):
                        step.wait()
                    else:
                        page = self._mq.do(step)
                except MqliteError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(page)
        except StopIteration as stop:
            result: T = stop.value
            return result


class AsyncBroadcastIterator(_BroadcastCursor, AsyncGenerator[Broadcast, None]):
    """A loop over broadcasts, for one task at a time."""

    _mq: AsyncRequestRunner

    async def asend(self, _value: None, /) -> Broadcast:
        if self._is_closed:
            raise StopAsyncIteration
        if self._is_running:
            raise RuntimeError(_ALREADY_RUNNING)
        try:
            self._is_running = True
            heartbeat = None if self._unread else await self._wait_in_feed()
            return heartbeat or self._take()
        finally:
            self._is_running = False

    async def athrow(self, error: Any, value: Any = None, _traceback: Any = None, /) -> NoReturn:
        self._close(error, value)

    async def _wait_in_feed(self) -> Broadcast | None:
        wake_up = asyncio.Event()
        waiter = self._new_waiter(wake_up, asyncio.get_running_loop())
        try:
            return await self._run(self._wait(waiter), wake_up)
        finally:
            waiter.unregister()

    async def _run(self, steps: _Steps[T], wake_up: asyncio.Event) -> T:
        try:
            step = next(steps)
            while True:
                page = None
                try:
                    if isinstance(step, int):
                        await self._clock.wait_async(self._clock.now() + step, wake_up)
                    elif isinstance(step, PollPause):
                        await step.wait_async()
                    else:
                        page = await self._mq.do(step)
                except MqliteError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(page)
        except StopIteration as stop:
            result: T = stop.value
            return result
