"""Decides whether an async operation runs on the event loop or on the writer thread.

A single small operation is fastest on the loop itself, because it needs no switch of threads.
Several are faster on the writer thread, where they share one commit. So the scheduler holds
operations until the end of the loop's current iteration, and then sees how many have arrived.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Any

from mqlite.engine.steps import Operation
from mqlite.errors import MqliteError
from mqlite.stores.sqlite.write.outcomes import WouldWait
from mqlite.stores.ticket_deadlines import DeadlineWatchersByLoop, TicketDeadlineWatcher
from mqlite.stores.tickets import AsyncTicket, QueueProgress


class EventLoopScheduler:
    """Chooses the thread for each ticket."""

    def __init__(
        self,
        watchers: DeadlineWatchersByLoop,
        *,
        can_run_nonblocking: Callable[[Operation[Any]], bool],
        run_nonblocking: Callable[[Operation[Any]], Any],
        send_to_writer_thread: Callable[[AsyncTicket], None],
    ) -> None:
        self._watchers = watchers
        """One deadline watcher for each event loop. The scheduler uses a watcher only as the place
        to keep that loop's held tickets, in `tickets_this_iteration`."""
        self._can_run_nonblocking = can_run_nonblocking
        self._run_nonblocking = run_nonblocking
        self._send_to_writer_thread = send_to_writer_thread

    def schedule(self, ticket: AsyncTicket) -> None:
        """Holds the ticket if it could run on the loop. Otherwise sends it to the writer thread."""
        assert ticket.operation is not None
        if not self._can_run_nonblocking(ticket.operation):
            self._send_to_writer_thread(ticket)
            return
        watcher = self._watchers.for_loop(ticket.loop)
        if not watcher.tickets_this_iteration:
            ticket.loop.call_soon(self._dispatch_held_tickets, watcher)
        watcher.tickets_this_iteration.append(ticket)

    def _dispatch_held_tickets(self, watcher: TicketDeadlineWatcher) -> None:
        tickets, watcher.tickets_this_iteration = watcher.tickets_this_iteration, []
        if len(tickets) == 1 and self._try_run_on_loop(tickets[0]):
            return
        # The iteration may have been long, and the tickets have not waited for the database yet.
        released = QueueProgress(monotonic())
        for ticket in tickets:
            if ticket.is_wanted:  # its caller is still waiting
                ticket.follow(released)
                try:
                    self._send_to_writer_thread(ticket)
                except MqliteError as error:
                    ticket.error = error
                    ticket.deliver()

    def _try_run_on_loop(self, ticket: AsyncTicket) -> bool:
        """Runs the ticket's operation, or skips it if its caller no longer waits. Returns False if
        the operation would block, and so needs the writer thread."""
        assert ticket.operation is not None
        if ticket.is_wanted:
            try:
                ticket.result = self._run_nonblocking(ticket.operation)
            except WouldWait:
                return False
            except BaseException as error:
                ticket.error = error
            ticket.deliver()
        return True
