"""A receiver hears that jobs were canceled while it has them."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from mqlite.errors import MqliteError
from mqlite.model import MAX_WAIT_MS
from mqlite.receiver.backoff import lasting, pause_ms, wait_until
from mqlite.receiver.claims import Claim
from mqlite.receiver.lease_renewal import Held
from mqlite.receiver.reports import Reporter
from mqlite.requests.jobs import CanceledJobs
from mqlite.runtime.threads import daemon

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ


class Cancellations:
    """One long poll for the whole queue, from the first job on. It only spares work: a canceled job
    can be neither renewed nor settled. So its failures are left to claims and renewals to report."""

    def __init__(self, mq: BaseMQ, queue: str, held: Held, reporter: Reporter) -> None:
        self._mq = mq
        self._queue = queue
        self._held = held
        self._reporter = reporter
        self._known: frozenset[str] = frozenset()
        self._polls: BaseMQ | None = None
        self._stopped = False
        self._poke = threading.Event()
        self._thread = daemon(self._run, "mqlite cancellations")

    def look_after(self, claims: Iterable[Claim]) -> None:
        """These are held from now on. The news may have overtaken them."""
        if jobs := [claim for claim in claims if claim.message.job_id]:
            self._cancel(jobs)
            if self._thread.ident is None:
                self._thread.start()

    def stop(self, timeout: float) -> None:
        self._stopped = True
        self._poke.set()
        if self._polls is not None:
            # Closing waits for the end of what it breaks off, such as an attempt to connect.
            daemon(self._polls.close, "mqlite closing").start()
            self._thread.join(timeout)

    def _run(self) -> None:
        with suppress(MqliteError), self._mq.blocking() as self._polls:
            self._listen(self._polls)

    def _listen(self, polls: BaseMQ) -> None:
        failures = 0
        while not self._stopped:
            asked = CanceledJobs(queue=self._queue, known=[*self._known], wait_time_ms=MAX_WAIT_MS)
            try:
                self._known, failures = frozenset(polls.do(asked)), 0
            except MqliteError as error:
                if lasting(error):
                    raise
                failures += 1
                wait_until(polls.clock, polls.clock.elapsed() + pause_ms(failures), self._poke)
                self._poke.clear()
            self._cancel(self._held())

    def _cancel(self, claims: Iterable[Claim]) -> None:
        for claim in claims:
            message = claim.message
            if message.job_id in self._known:
                claim.canceled = True
                if claim.lose():
                    self._reporter.canceled(message)
