"""Re-exports the names that have moved to other modules."""

from mqlite.stores.backlog import (
    MAX_PENDING as MAX_PENDING,  # MOVED
    MAX_PENDING_BYTES as MAX_PENDING_BYTES,  # MOVED
    Backlog as Backlog,  # MOVED
)
from mqlite.stores.lock_handles import (
    LockHandle as LockHandle,  # MOVED
    TransactionLockHandle as TransactionLockHandle,  # MOVED
)
from mqlite.stores.ticket_deadlines import (
    DeadlineWatchersByLoop as DeadlineWatchersByLoop,  # MOVED
    TicketDeadlineWatcher as TicketDeadlineWatcher,  # MOVED
    timeout_error as timeout_error,  # MOVED
)
from mqlite.stores.tickets import (
    AsyncTicket as AsyncTicket,  # MOVED
    ResultSink as ResultSink,  # MOVED
    SyncTicket as SyncTicket,  # MOVED
    Ticket as Ticket,  # MOVED
    deliver_outcomes as deliver_outcomes,  # MOVED
)
