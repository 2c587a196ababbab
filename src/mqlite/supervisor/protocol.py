"""The *frames* that a worker's supervisor exchanges with a child, the process that runs handlers.
Each frame is MessagePack, prefixed with its length.

The supervisor never imports the application, so frames hold only plain data. These fields recur:

- `ticket`: the number that identifies a batch, the messages of one handler call.
- `token`: a message's lock token, which identifies its lease.
- `error`: an exception's class name and text.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, Generic, TypeVar

import msgspec

from mqlite import errors
from mqlite.api.messages import BaseMessage, Message
from mqlite.durations import to_ms
from mqlite.receiver.options import PoolSettings, ReceiverSettings
from mqlite.receiver.outcomes import Abandon, Complete, Defer, Outcome, Reject, Release, Snooze
from mqlite.receiver.state import WorkerStamp
from mqlite.receiver.tracebacks import ExceptionDetails
from mqlite.types.messages import OutMessage

T = TypeVar("T")

EncodedMessage = tuple[Any, ...]
"""The field values of a queue's message, without the handle through which it was received."""


class _Frame(msgspec.Struct, tag=True, array_like=True, gc=False):
    """The base class of all frames."""

    pass


class Launch(_Frame):
    """The first frame to a child. `arguments` say what to load, and `memory` names the shared
    memory.

    `joins` is true if the worker is already running; the child then leaves the stored schedules
    unchanged.
    """

    arguments: Any
    memory: int | str
    max_memory: int
    joins: bool


class StartJobs(_Frame):
    """Run the handler of this queue once for each of the `jobs`: a ticket and its messages."""

    queue: str
    jobs: list[tuple[int, list[EncodedMessage]]]
    worker: WorkerStamp


class JudgeFrame(_Frame):
    """Decide the outcome of an attempt that failed when another child died."""

    queue: str
    ticket: int
    messages: list[EncodedMessage]
    error: tuple[str, str]


class Revoke(_Frame):
    """These batches were withdrawn and must not start. Report them as `Skipped` now."""

    tickets: list[int]


class LostFrame(_Frame):
    """This message's lease was lost, or its job was canceled."""

    ticket: int
    token: str
    canceled: bool


class TimeOut(_Frame):
    """This batch's handler has exceeded its timeout: interrupt it."""

    ticket: int


class Report(_Frame):
    """Pass this error to the `on_error` of the queue."""

    queue: str
    error: tuple[str, str]
    message: EncodedMessage | None


class CutOff(_Frame):
    """The drain timeout has expired: cancel all asyncio tasks."""


class RecordFields(msgspec.Struct, array_like=True):
    """A log record of the supervisor, as plain data."""

    logger: str
    level: int
    path: str
    line: int
    function: str | None
    text: str
    attributes: dict[str, Any]


class LogRecords(_Frame):
    """Log these records with the application's logging. Stop at `until`, a time of the monotonic
    clock, because the supervisor then sends the remaining records elsewhere."""

    records: list[RecordFields]
    until: int


class Exit(_Frame):
    """Run the stop hooks and exit."""

    pass


ToChild = (
    Launch
    | StartJobs
    | JudgeFrame
    | Revoke
    | LostFrame
    | TimeOut
    | Report
    | CutOff
    | LogRecords
    | Exit
)


class Declared(msgspec.Struct):
    """Describes a queue's handler to the supervisor. `settings` omits types and callbacks, which
    only a child can use.

    If `judges` is true, a child must decide the outcome of a failure. If `reports` is true, the
    handler has an `on_error`, to which errors are forwarded.
    """

    name: str
    settings: dict[str, Any]
    judges: bool
    reports: bool

    @classmethod
    def from_settings(cls, name: str, settings: ReceiverSettings, *, routed: bool) -> Declared:
        """Describes a handler. `routed` says that the handler and its retry rules are chosen for
        each message. The supervisor cannot make that choice, so a child must decide each
        failure."""
        delay, reports = settings.retry_delay, settings.on_error is not None
        plain_settings = msgspec.structs.asdict(settings) | {"type": None, "on_error": None}
        plain_settings["retry_delay"] = 0 if callable(delay) else to_ms(delay, "retry_delay") / 1000
        return cls(name, plain_settings, routed or reports or callable(delay), reports)

    @property
    def queue(self) -> str:
        return str(self.settings["queue"])


class Hello(_Frame):
    """The child is ready. `store` holds the settings with which the supervisor can open the same
    database as the child."""

    pid: int
    queues: list[Declared]
    pool: PoolSettings
    store: Any

    def has_same_queues_and_pool(self, other: Hello) -> bool:
        return (self.queues, self.pool) == (other.queues, other.pool)


class Failed(_Frame):
    """The child cannot start, for this `reason`. If the error was Unavailable, `unavailable` holds
    that error's reason code, such as "database_locked"."""

    reason: str
    unavailable: str = ""


EncodedOutcome = tuple[str, dict[str, Any]]
"""An outcome: the name of its class, and its attributes."""


class Result(msgspec.Struct, array_like=True):
    """How one message of a batch is to be settled. `raised` describes the handler's exception."""

    token: str
    outcome: EncodedOutcome
    result: bytes | None
    reply: OutMessage | None
    raised: ExceptionDetails | None


class Completed(_Frame):
    """An attempt completed its only message at the time `ended`. `result` is the job's result, if
    any."""

    ticket: int
    ended: int
    result: bytes | None = None


class DoneFrame(_Frame):
    """An attempt has ended in a way that `Completed` cannot describe. `leftover` is true if threads
    that the handler may have started are still running."""

    ticket: int
    ended: int
    results: list[Result]
    leftover: bool


class HungAt(_Frame):
    """The response to `TimeOut`, which says where the handler is. It is sent immediately, because
    the child may soon be killed.

    `blocker` describes another job that occupies the event loop, if there is one.
    """

    ticket: int
    raised: ExceptionDetails | None
    blocker: str


class Skipped(_Frame):
    """This batch was not started, and will not be."""

    ticket: int


class SettlingFrame(_Frame):
    """A handler is about to settle its message itself."""

    ticket: int
    token: str


class SettledFrame(_Frame):
    """A handler has settled its message itself. If `outcome` is None, the settlement failed. `dead`
    is true if the message became a dead letter."""

    token: str
    outcome: EncodedOutcome | None
    dead: bool


class Retire(_Frame):
    """The child asks to be replaced."""

    reason: str


class StopWorker(_Frame):
    """A handler has called `workers.stop()` or `workers.abandon()`."""

    abandon: bool


class Logged(_Frame):
    """The response to `LogRecords`: how many of them were logged."""

    count: int


ToSupervisor = (
    Hello
    | Failed
    | Completed
    | DoneFrame
    | HungAt
    | Skipped
    | SettlingFrame
    | SettledFrame
    | Retire
    | StopWorker
    | Logged
)

READ_BYTES: Final = 1 << 16
"""The size of one read from the socket. Each read allocates this much, and the allocator would map
and unmap a larger block every time, which is slow."""
_HEADER_BYTES: Final = 4
_MESSAGE_FIELD_COUNT: Final = len(BaseMessage.__struct_fields__)
_encode: Final = msgspec.msgpack.Encoder().encode


def encode_frame(message: ToChild | ToSupervisor) -> bytes:
    data = _encode(message)
    return len(data).to_bytes(_HEADER_BYTES) + data


class FrameDecoder(Generic[T]):
    """Splits a stream of bytes into frames, and decodes them as the type `kind`."""

    def __init__(self, kind: Any) -> None:
        self._decode = msgspec.msgpack.Decoder(kind).decode
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[T]:
        """Adds data, and yields the frames that are now complete. Raises msgspec.DecodeError."""
        buffer = self._buffer
        buffer += data
        while len(buffer) >= (end := _HEADER_BYTES + int.from_bytes(buffer[:_HEADER_BYTES])):
            body = buffer[_HEADER_BYTES:end]
            del buffer[:end]
            yield self._decode(body)


def encode_message(message: BaseMessage) -> EncodedMessage:
    return msgspec.structs.astuple(message)[:_MESSAGE_FIELD_COUNT]


def decode_message(fields: EncodedMessage) -> Message:
    return Message(*fields)


_OUTCOMES: Final = {
    kind.__name__: kind for kind in (Complete, Abandon, Snooze, Reject, Defer, Release)
}
_OUTCOME_ATTRIBUTES: Final = {
    name: [
        attribute
        for base in kind.__mro__
        for attribute in getattr(base, "__annotations__", {})
        if attribute not in ("answer", "counted_as")
    ]
    for name, kind in _OUTCOMES.items()
}
"""The attributes to send for each outcome class. `answer` is sent separately, as the result or the
reply, and `counted_as` is a class constant."""


def encode_outcome(outcome: Outcome) -> EncodedOutcome:
    """Encodes an outcome. An application's subclass is encoded as the built-in outcome that it
    derives from."""
    name = next(name for name, kind in _OUTCOMES.items() if isinstance(outcome, kind))
    values = {attribute: getattr(outcome, attribute) for attribute in _OUTCOME_ATTRIBUTES[name]}
    if "delay" in values:
        values["delay"] = to_ms(values["delay"], "delay") / 1000
    return name, values


def decode_outcome(decision: EncodedOutcome) -> Outcome:
    """Rebuilds an outcome from `encode_outcome`, without calling its constructor."""
    kind = _OUTCOMES[decision[0]]
    outcome = kind.__new__(kind)
    vars(outcome).update(decision[1])
    return outcome


def encode_error(error: BaseException) -> tuple[str, str]:
    """Returns an error's class name and text, the form in which frames carry it."""
    return type(error).__name__, str(error)


def decode_error(fields: tuple[str, str]) -> Exception:
    """Rebuilds one of mqlite's errors or a TimeoutError from its class name and text. Other errors
    become MqliteError."""
    name, text = fields
    if name == "TimeoutError":
        return TimeoutError(text)
    try:
        error: Exception = getattr(errors, name)(text)
    except (AttributeError, TypeError):
        return errors.MqliteError(f"{name}: {text}")
    return error
