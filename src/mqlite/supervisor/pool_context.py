"""The objects that a `ChildPool` works with.

A worker's supervisor process receives messages, and has child processes run the handlers. With
`--processes 4`, the supervisor has four pools. Each pool sends new work to one main child, and may
also have others, such as a replaced child that is finishing its jobs. All pools use one
`SharedByPools`, and each has its own `ChildControl`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from mqlite.receiver.logins import LoginRefusalTracker
from mqlite.supervisor.child_selector import ChildSelector
from mqlite.supervisor.children import ChildHandle
from mqlite.supervisor.log_relay import LogRelay
from mqlite.supervisor.protocol import ToChild

OrderedMessageSet = dict[tuple[str, int], None]
"""An ordered set of messages, each identified by its queue's name and its sequence number."""


class SharedByPools(NamedTuple):
    """The objects that all pools of a supervisor share."""

    messages_to_isolate: OrderedMessageSet
    """The messages that have crashed a child or got it killed. Each now runs in a process of its
    own."""
    stop_worker: Callable[[bool], object]
    """Called when a handler calls `workers.stop()` (with False) or `workers.abandon()` (True)."""
    selector: ChildSelector
    """Lets one thread wait for all children to report the outcomes of their jobs."""
    log_relay: LogRelay
    """Passes the supervisor's log records to a child, which writes them."""
    login_refusals: LoginRefusalTracker
    """Tracks since when the database has refused the supervisor's credentials."""
    adopt_connection_settings: Callable[[Any], bool]
    """Makes the supervisor use a new child's database credentials. Returns False if that child uses
    another database."""
    first_start_duration_ms: int
    """How long the first child took to start."""


class ChildControl(Protocol):
    """Starts, checks and stops the child processes of one pool. The pool's *monitor*, an instance
    of `Monitor`, implements this protocol."""

    children: list[ChildHandle]
    main_child: ChildHandle | None
    """The child that gets new work."""
    killing_all: bool
    """Whether `kill_busy_children` has been called."""
    stopped: bool
    """Whether the pool has shut down. All children are then told to exit, and none is started."""

    @property
    def is_waiting_for_exit(self) -> bool:
        """Whether a stop or kill is still waiting for a child to exit."""

    @property
    def wake(self) -> Callable[[], None]:
        """A function that makes the monitor check the children now."""

    def send(self, child: ChildHandle, frame: ToChild) -> None:
        """Sends a frame (one message of the supervisor's protocol) to the child, without
        blocking."""

    def retire(self, child: ChildHandle, reason: str, *, keep_work: bool = False) -> None:
        """Stops sending work to a child, so that it exits after its running jobs. Unless
        `keep_work` is set, the jobs that it has not started go to another child."""

    def update_receive_pause(self) -> None:
        """Pauses the receiving of messages while the main child cannot take work, or resumes it."""

    def update_polling(self) -> None:
        """Chooses how the supervisor learns of the main child's finished jobs. While the child has
        a backlog, the supervisor polls shared memory, which costs less than being woken for each
        job."""

    def kill_busy_children(self) -> None:
        """Marks the children that still have work, so that the next check kills them."""
