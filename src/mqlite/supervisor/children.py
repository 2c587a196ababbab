"""The supervisor's record of one child: its socket, and the batches that it was sent."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from mqlite.receiver.backoff import NEVER
from mqlite.receiver.claims import Batch, Claim
from mqlite.supervisor import protocol
from mqlite.supervisor.child_state import ChildLife
from mqlite.supervisor.processes import Process
from mqlite.supervisor.protocol import Frames, ToChild, ToSupervisor
from mqlite.supervisor.slots import Slots


class ChildOptions(NamedTuple):
    """How children are started: `main` of the module `entry` gets `arguments`. A limit of 0 is none.

    `environment` is the command's original one, so that each child reads the application's settings anew."""

    entry: str
    arguments: Any
    environment: Mapping[str, str]
    max_jobs: int = 0
    max_memory: int = 0


class Assignment:
    """A batch in a child. With a `verdict` the child only decides what that failure leads to."""

    __slots__ = ("batch", "child", "end_by", "report", "respond_by", "sent", "ticket", "verdict")

    def __init__(self, batch: Batch, child: ChildHandle, now: int) -> None:
        self.batch = batch
        self.child = child
        self.ticket = child.slots.take(lease_deadline(batch))
        self.sent = now
        self.verdict: Exception | None = None
        self.end_by = NEVER
        """When the grace period ends, once its handler has been asked to stop."""
        self.respond_by = NEVER
        """Set while the child has not responded to its timeout. If that passes, a job keeps the GIL."""
        self.report: protocol.DoneFrame | None = None
        """Held back until the child has ended, because the handler has left work running."""

    def is_overdue(self, now: int) -> bool:
        """However short the grace period, a child has time to say where its handler is."""
        return self.end_by <= now and not now < self.respond_by < NEVER


def lease_deadline(batch: Batch) -> int:
    claims = batch.claims
    return claims[0].deadline if len(claims) == 1 else max(claim.deadline for claim in claims)


class ChildHandle(ChildLife):
    """Starts a child. One that is `isolated` runs one batch at a time; for `joins` see `Launch`. Raises
    OSError."""

    def __init__(
        self, options: ChildOptions, now: int, *, isolated: bool = False, joins: bool = True
    ) -> None:
        super().__init__(now)
        self.slots = Slots()
        try:
            self.process = Process(options.entry, self.slots.name, options.environment)
        finally:
            self.slots.close_name()
        self.process.socket.setblocking(False)
        self.isolated = isolated
        self.hello: protocol.Hello | None = None
        self.failure: protocol.Failed | None = None
        """Why it could not start."""
        self.assignments: dict[int, Assignment] = {}
        self.settling: dict[str, Claim] = {}
        """By token, the messages that handlers are settling themselves."""
        self.quota = options.max_jobs or NEVER
        self.first_memory = 0
        self.last_ended = 0
        """When a job last ended in it."""
        self.unsent = bytearray()
        self._frames: Frames[ToSupervisor] = Frames(ToSupervisor)
        self.send(protocol.Launch(options.arguments, self.slots.name, options.max_memory, joins))

    def running(self) -> list[Assignment]:
        return [each for each in self.assignments.values() if self.slots.began(each.ticket)]

    def send(self, message: ToChild) -> None:
        """Never waits: a child in a long C call reads nothing. What is `unsent` needs `flush`."""
        if self.connected:
            self.unsent += protocol.frame(message)
            self.flush()

    def flush(self) -> None:
        try:
            while self.unsent:
                del self.unsent[: self.process.socket.send(self.unsent)]
        except BlockingIOError:
            pass
        except OSError:  # it has ended, which reading finds out
            self.unsent.clear()

    def read(self, *, to_the_end: bool = True) -> Iterator[ToSupervisor]:
        """The messages that have arrived. Reading `to_the_end` costs one more system call."""
        with suppress(BlockingIOError):
            try:
                while self.connected and (data := self.process.socket.recv(protocol.READ_BYTES)):
                    yield from self._frames.feed(data)
                    if len(data) < protocol.READ_BYTES and not to_the_end:
                        return
            except (ConnectionError, msgspec.DecodeError):  # a job may write to any descriptor
                pass
            self.connected = False
