"""The supervisor's record of one child: its socket, and the batches that it was sent.

A batch is the leased messages (claims) of one handler call. Its ticket is the index of its record
in `shared_records`, the memory that the supervisor shares with the child.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

import msgspec

from mqlite.receiver.backoff import NEVER
from mqlite.receiver.state import Batch, Claim
from mqlite.supervisor import protocol
from mqlite.supervisor.child_state import ChildLifecycle
from mqlite.supervisor.processes import Process
from mqlite.supervisor.protocol import FrameDecoder, ToChild, ToSupervisor
from mqlite.supervisor.slots import SharedBatchSlots


class ChildOptions(NamedTuple):
    """How to start a child, which calls `main` of the module `entry_module` and is then sent `arguments`.

    `environment` is the environment with which the worker command was started, before the
    application could change it. Each child therefore reads the application's settings afresh.

    `max_jobs` and `max_memory_bytes` (in bytes) are the limits at which a child is replaced; 0 means no
    limit.
    """

    entry_module: str
    arguments: Any
    environment: Mapping[str, str]
    max_jobs: int = 0
    max_memory_bytes: int = 0


class Assignment:
    """A batch that was sent to a child. Messages to and from that child identify it by `slot_index`."""

    __slots__ = (
        "batch",
        "child",
        "deferred_report",
        "grace_deadline_ms",
        "prior_failure",
        "response_deadline_ms",
        "sent_at_ms",
        "slot_index",
    )

    def __init__(self, batch: Batch, child: ChildHandle, now: int) -> None:
        self.batch = batch
        self.child = child
        self.slot_index = child.shared_records.allocate(lease_deadline(batch))
        self.sent_at_ms = now
        """When the batch was sent to the child."""
        self.prior_failure: Exception | None = None
        """If set, the attempt has already failed with this error in another child. This child does
        not run the handler, and only decides the outcome of that failure."""
        self.grace_deadline_ms = NEVER
        """When the handler's grace period ends. It is NEVER until the handler is asked to stop."""
        self.response_deadline_ms = NEVER
        """When the child must have responded to the timeout message, or NEVER if no response is
        awaited. If the child misses this time, a job is assumed to hold the GIL."""
        self.deferred_report: protocol.DoneFrame | None = None
        """The handler's report, if it left threads or processes running. It is applied only after
        the child has ended."""

    def is_overdue(self, now: int) -> bool:
        """Returns whether the handler's grace period is over. Even if that period is very short,
        the result is False while the child still has time to report where the handler hangs."""
        awaits_response = now < self.response_deadline_ms < NEVER
        return self.grace_deadline_ms <= now and not awaits_response


def lease_deadline(batch: Batch) -> int:
    """Returns when the last of the batch's leases ends."""
    claims = batch.claims
    return claims[0].deadline if len(claims) == 1 else max(claim.deadline for claim in claims)


class ChildHandle(ChildLifecycle):
    """Starts a child process, and communicates with it. Raises OSError.

    An `isolated` child runs one batch at a time. `joins_running_worker` is true if the worker is already running;
    the child then leaves the stored schedules unchanged.
    """

    def __init__(
        self,
        options: ChildOptions,
        now: int,
        *,
        isolated: bool = False,
        joins_running_worker: bool = True,
    ) -> None:
        super().__init__(now)
        self.shared_records = SharedBatchSlots()
        try:
            self.process = Process(
                options.entry_module, self.shared_records.memory_handle, options.environment
            )
        finally:
            self.shared_records.close_descriptor()
        self.process.socket.setblocking(False)
        self.isolated = isolated
        self.hello: protocol.Hello | None = None
        """The child's first message; None until it is ready."""
        self.startup_failure: protocol.Failed | None = None
        """Why the child could not start."""
        self.assignments: dict[int, Assignment] = {}
        """The batches that the child has not reported on yet, by ticket, oldest first."""
        self.claims_being_settled: dict[str, Claim] = {}
        """The claims that handlers are settling themselves, by lock token."""
        self.remaining_batches = options.max_jobs or NEVER
        """How many more batches the child may be sent before it is replaced."""
        self.initial_memory_bytes = 0
        """The child's memory use in bytes when it became ready."""
        self.last_batch_ended_at_ms = 0
        """When the child's most recent job ended."""
        self.unsent_bytes = bytearray()
        """The bytes that did not fit into the socket's buffer yet."""
        self._frames: FrameDecoder[ToSupervisor] = FrameDecoder(ToSupervisor)
        self.send(
            protocol.Launch(
                options.arguments,
                self.shared_records.memory_handle,
                options.max_memory_bytes,
                joins_running_worker,
            )
        )

    def running_assignments(self) -> list[Assignment]:
        """Returns the assignments whose handlers have started."""
        return [
            each
            for each in self.assignments.values()
            if self.shared_records.started_at(each.slot_index)
        ]

    def send(self, message: ToChild) -> None:
        """Sends a message without blocking, because a child in a long C call does not read. Data
        that does not fit stays in `unsent_bytes` until `flush` is called."""
        if self.connected:
            self.unsent_bytes += protocol.encode_frame(message)
            self.flush()

    def flush(self) -> None:
        try:
            while self.unsent_bytes:
                del self.unsent_bytes[: self.process.socket.send(self.unsent_bytes)]
        except BlockingIOError:
            pass
        except OSError:  # the child has ended, which `read` will detect
            self.unsent_bytes.clear()

    def read(self, *, detect_close: bool = True) -> Iterator[ToSupervisor]:
        """Yields the messages that have arrived. `detect_close` also detects a closed socket, at the
        cost of one more system call."""
        with suppress(BlockingIOError):
            try:
                while self.connected and (data := self.process.socket.recv(protocol.READ_BYTES)):
                    yield from self._frames.feed(data)
                    if len(data) < protocol.READ_BYTES and not detect_close:
                        return
            # The data can be invalid, because a job may write to any file descriptor.
            except (ConnectionError, msgspec.DecodeError):
                pass
            self.connected = False


class ChildControl(Protocol):
    """The part of `monitor.Monitor` that a pool uses. `Monitor` documents the members."""

    children: list[ChildHandle]
    main: ChildHandle | None
    killing_all: bool
    stopped: bool

    @property
    def is_waiting_for_exit(self) -> bool: ...

    @property
    def wake(self) -> Callable[[], None]: ...

    def send(self, child: ChildHandle, message: ToChild) -> None: ...

    def retire(self, child: ChildHandle, reason: str, *, keep_work: bool = False) -> None: ...

    def poll_if_prefetched(self) -> None: ...

    def kill_busy_children(self) -> None: ...
