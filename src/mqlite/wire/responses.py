"""The broker's response bodies. `of` builds one from a result, and `result` converts it back."""

from __future__ import annotations

from typing import Any, Final, Generic, Self, TypeVar

import msgspec
from msgspec import UNSET, UnsetType

from mqlite.errors import LockLost, MqliteError, Unavailable, refused_with
from mqlite.types.messages import (
    MessageData,
    MoveResult,
    PeekedMessage,
    PeekedMessages,
    Received,
    RenewResult,
)
from mqlite.types.queues import QueueInfo, StoreStatus
from mqlite.wire.lease_deadlines import Arrival

T = TypeVar("T")

MOVE_MS: Final = 20_000
"""Redrive and Purge answer with what is done by then: below the time a client or a stop
waits for an answer."""

NO_SUCH_PATH: Final = "no such path"
"""So begins what a broker says of a path that it does not know; clients tell by it that it is
older than an operation."""

_MAX_ERROR_TEXT: Final = 1000


class Answer(msgspec.Struct, Generic[T], omit_defaults=True):
    """The answer to a request for a `T`, which most hold in their first field."""

    @classmethod
    def of(cls, result: T) -> Self:
        return cls(result)

    def result(self, arrival: Arrival) -> T:
        """What a client makes of it."""
        held: T = getattr(self, self.__struct_fields__[0])
        return held


def holding(field: str, kind: type) -> type[msgspec.Struct]:
    """An answer that says no more than what it holds."""
    return msgspec.defstruct("Holding", [(field, kind)], bases=(Answer,))


class Done(Answer[None]):
    """What makes, pauses or resumes a queue, topic or subscription answers nothing."""

    @classmethod
    def of(cls, result: None) -> Self:
        return cls()

    def result(self, arrival: Arrival) -> None:
        return None


class Deleted(Done, omit_defaults=False):
    """DeleteQueue, DeleteTopic and Unsubscribe."""

    deleted: bool = True


class Settled(Done, omit_defaults=False):
    """Every settlement, Cancel and RevokeKey."""

    ok: bool = True

    def result(self, arrival: Arrival) -> None:
        if not self.ok:
            raise LockLost("the message is not locked under this token")


class Abandoned(Answer[bool], omit_defaults=False):
    """`Settled`, which tells of a message that has become a dead letter."""

    ok: bool = True
    dead_lettered: bool | UnsetType = UNSET

    @classmethod
    def of(cls, result: bool) -> Self:
        return cls(dead_lettered=result or UNSET)

    def result(self, arrival: Arrival) -> bool:
        Settled(self.ok).result(arrival)
        return self.dead_lettered is True


class SlotResult(msgspec.Struct, omit_defaults=True):
    """What became of one message: its number, 0 where no subscription accepted it; or, where
    it was refused by itself, the code and message of the error."""

    seq_number: int | UnsetType = UNSET
    code: str = ""
    message: str = ""


class Sent(Answer[list[int | MqliteError]]):
    """One number per message; None from a broker that was sent no messages. `results` only
    where the request asked for them: what was refused by itself is then answered as its error."""

    seq_numbers: list[int] | None
    results: list[SlotResult] | UnsetType = UNSET

    def result(self, arrival: Arrival) -> list[int | MqliteError]:
        numbers = self.seq_numbers or []
        if self.results is UNSET or len(self.results) != len(numbers):
            return [*numbers]
        return [
            refused_with(slot.code, slot.message) if slot.code else number
            for slot, number in zip(self.results, numbers, strict=True)
        ]


class Claimed(Answer[Received]):
    """`waited_ms`: for how long the broker waited, so that its client, who counts from before
    it asked, can tell when the leases began."""

    messages: list[MessageData]
    waited_ms: int = 0

    def result(self, arrival: Arrival) -> Received:
        waited = self.waited_ms
        return Received(self.messages, [arrival.deadline(each, waited) for each in self.messages])


class Undeferred(Answer[Received]):
    """`truncated`: ReceiveDeferred stopped at the byte budget before the last number."""

    messages: list[MessageData]
    truncated: bool = False

    def result(self, arrival: Arrival) -> Received:
        return Received(self.messages, [arrival.deadline(each) for each in self.messages])


class Peeked(Answer[PeekedMessages]):
    """`next_from_seq`: the `from_seq` of the next page, where there is one; `examined`: how many
    messages a search looked at."""

    messages: list[PeekedMessage]
    next_from_seq: int = 0
    examined: int = 0

    @classmethod
    def of(cls, result: PeekedMessages) -> Self:
        return cls(result, result.next_from_seq, result.examined)

    def result(self, arrival: Arrival) -> PeekedMessages:
        return PeekedMessages(self.messages, self.next_from_seq, self.examined)


class Renewed(Answer[list[RenewResult]]):
    results: list[RenewResult]

    def result(self, arrival: Arrival) -> list[RenewResult]:
        return [
            msgspec.structs.replace(each, lease_deadline=arrival.deadline(each))
            for each in self.results
        ]


class Queues(Answer[list[QueueInfo]]):
    """Each queue with its settings beside its name."""

    queues: list[dict[str, Any]]

    @classmethod
    def of(cls, result: list[QueueInfo]) -> Self:
        return cls([listed(queue) for queue in result])

    def result(self, arrival: Arrival) -> list[QueueInfo]:
        return [
            msgspec.convert({"generation": "", **each, "config": each}, QueueInfo)
            for each in self.queues
        ]


def listed(queue: QueueInfo) -> dict[str, Any]:
    """A queue as a listing shows it."""
    about = msgspec.structs.asdict(queue)
    config = msgspec.structs.asdict(about.pop("config"))
    return {"name": queue.name, "kind": queue.kind} | config | about


class Redriven(Answer[MoveResult]):
    """`complete` is false when the call was cut short; asking again goes on."""

    moved: int
    complete: bool = True
    still_canceled: tuple[str, ...] | UnsetType = UNSET

    @classmethod
    def of(cls, result: MoveResult) -> Self:
        return cls(result.count, result.complete, result.still_canceled or UNSET)

    def result(self, arrival: Arrival) -> MoveResult:
        return MoveResult(self.moved, self.complete, self.still_canceled or ())


class Purged(Answer[MoveResult]):
    """The same of Purge."""

    purged: int
    complete: bool = True

    @classmethod
    def of(cls, result: MoveResult) -> Self:
        return cls(result.count, result.complete)

    def result(self, arrival: Arrival) -> MoveResult:
        return MoveResult(self.purged, self.complete)


class BrokerStatus(StoreStatus, kw_only=True, frozen=True, omit_defaults=True):
    """A snapshot for an operator: that of the store, and what only a broker has."""

    version: str
    remote: bool
    uptime_ms: int
    auth: bool


class ErrorBody(msgspec.Struct, omit_defaults=True):
    """The answer of every request that failed. `reason`, an addition of this broker, says why
    it is `unavailable`."""

    code: str
    message: str
    reason: str = ""

    @classmethod
    def of(cls, problem: MqliteError) -> ErrorBody:
        """Its text is cut: a name in it may be as long as the request was."""
        reason = problem.reason if isinstance(problem, Unavailable) else ""
        return cls(problem.code, str(problem)[:_MAX_ERROR_TEXT], reason)


class DiscoveryCard(msgspec.Struct, kw_only=True, omit_defaults=True):
    """`GET /`: what this is, and the paths it serves."""

    name: str
    description: str
    version: str
    status: str
    auth: str
    docs: str
    endpoints: list[str]
    health: str
    ui: str | None = None
    metrics: str | None = None
