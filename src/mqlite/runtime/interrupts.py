"""Locks and events that survive exceptions raised by signal handlers.

Ctrl-C, a timeout by SIGALRM and `PyThreadState_SetAsyncExc` raise between two instructions,
wherever CPython looks for them: when a function written in C has returned, when one written in
Python is entered, and at a jump backwards. Three rules follow for everything that is held:

- What one C function does is done or not done. `with lock:` is safe, and so is the first call of
  a `finally` where that is one like `lock.release`. Attributes that are read and set with no call
  in between change together.
- The answer of `lock.acquire()` can be lost, and the lock is taken all the same: see `taken`.
- `Condition`, `Event` and what is built on them are written in Python. Interrupted, they keep their
  inner lock, and whoever uses them next hangs: see `InterruptibleEvent` and `undisturbed`.
"""

from __future__ import annotations

import _thread
import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator
from contextvars import copy_context
from functools import cached_property, partial
from types import TracebackType
from typing import Any, Final, Generic, TypeVar
from weakref import ref

from mqlite.runtime import forks
from mqlite.runtime.safe_logging import sanitize
from mqlite.runtime.threads import daemon

T = TypeVar("T")

UNDOING_S: Final = 1.0
"""For so long an exception is held up by what has to be undone."""


def taken(lock: threading.Lock, timeout: float = 0) -> bool:
    """Whether the lock was taken within `timeout` seconds. The answer arrives: here
    `acquire` is called by C, and nothing is called between it and the caller's next step."""
    (answer,) = map(lock.acquire, (True,), (timeout,))
    return answer


def pass_over(error: OSError) -> None:
    """For an error of the system's that says enough. One that a signal handler has raised, as a
    TimeoutError may be, goes on to the caller who has asked for it."""
    if error.errno is None:
        raise error


class InterruptibleEvent(threading.Event):
    """An event that may be interrupted at any point; then it may wake somebody for nothing."""

    def __init__(self) -> None:
        self._set = False
        self._unset = threading.Lock()
        """Free when there is something to wake for."""
        self._unset.acquire()

    def is_set(self) -> bool:
        return self._set

    def set(self) -> None:
        self._set = True
        try:  # noqa: SIM105 - `suppress` would be a call in between
            self._unset.release()
        except RuntimeError:  # it is free
            pass

    def clear(self) -> None:
        self._set = False
        self._unset.acquire(blocking=False)

    def wait(self, timeout: float | None = None) -> bool:
        if not self._set and taken(self._unset, -1 if timeout is None else timeout) and self._set:
            self.set()  # for the next who waits
        return self._set


def detach(call: Callable[[], object]) -> None:
    """Run `call` in a thread of its own, which no signal handler interrupts.

    Use it as `_thread.start_new_thread(detach, (call,))`. That is one call into C, so as the first
    call of a `finally` or an `except` it happens whatever else interrupts.
    """
    try:
        # A raw thread that logs would stay in `threading.enumerate()` for ever.
        daemon(call, "mqlite-call").start()
    except RuntimeError:
        call()  # the interpreter is shutting down, and starts no more threads


class Elsewhere(Generic[T]):
    """A call in another thread, whose end can be waited for."""

    _result: T

    def __init__(self, work: Callable[[], T]) -> None:
        self.failed = False
        """Whether it has raised something."""
        self._error: BaseException | None = None
        self._running = threading.Lock()
        self._running.acquire()
        self._context = copy_context()
        self._work = work

    def start(self) -> None:
        try:
            _thread.start_new_thread(detach, (self,))
        except RuntimeError:  # as in `detach`
            self()

    def __call__(self) -> None:
        try:
            self._result = self._context.run(self._work)
        except BaseException as error:
            self.failed = True
            self._error = error
        self._running.release()

    def result(self) -> T:
        """What the call answers. Raises what it raises. To be asked once."""
        with self._running:
            pass
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # its traceback knows of this object: neither would ever go
        return self._result

    def wait(self) -> None:
        """Until it is done, for a second at most: what is to be undone does not hold up an
        exception for longer."""
        if taken(self._running, UNDOING_S):
            self._running.release()


def undisturbed(work: Callable[[], T], undo: Callable[[T], object] = lambda _: None) -> T:
    """What `work` answers, in a thread that no signal handler interrupts; only the wait for it
    can be. Then it goes on to its end, and what it answers is given to `undo`."""
    if forks.in_master():  # a thread that is still ending could hold the GIL at the fork
        return work()
    call = Elsewhere(work)
    undoing = Elsewhere(lambda: undo(call.result()))
    try:
        call.start()
        return call.result()
    except BaseException:
        if not call.failed:
            _thread.start_new_thread(detach, (undoing,))
            undoing.wait()
        raise


class Log(logging.Logger):
    """Writes to another logger, in a thread that no signal handler interrupts: the locks of
    `logging` would stay taken, and stop everybody who has something to say."""

    def __init__(self, logger: logging.Logger) -> None:
        super().__init__(logger.name)
        self._inner = logger

    def isEnabledFor(self, level: int) -> bool:
        # Not the other's own method, which takes a lock.
        inner = self._inner
        return level > inner.manager.disable and level >= inner.getEffectiveLevel()

    def handle(self, record: logging.LogRecord) -> None:
        sanitize(record)
        writing = Elsewhere(partial(self._inner.handle, record))
        writing.start()
        # Not for ever: the program may itself have been interrupted while it wrote to its log, and
        # this thread still have the lock that the other one waits for.
        writing.wait()


class _Exit:
    """Makes the object that a `with` statement on a `Block` calls at its end."""

    def __get__(self, block: Block[Any] | None, _: type) -> Callable[..., None]:
        if block is None:
            return lambda block, *what: _leave(block._kept.pop, *what)
        if block._kept:
            return partial(_leave, block._kept.pop)
        steps = block._block()
        block._entered = ref(steps)
        leave: Any = partial(_leave, block._entered)
        leave.steps = steps
        return leave  # type: ignore[no-any-return]


def _leave(
    entered: Callable[[], Generator[Any] | None],
    kind: type[BaseException] | None,
    error: BaseException | None,
    traceback: TracebackType | None,
) -> None:
    steps = entered()
    assert steps is not None
    try:
        if error is None:
            next(steps, None)
        else:
            steps.throw(error)
    except BaseException as raised:
        if raised is not error:
            raise
        raised.__traceback__ = traceback
    finally:
        steps.close()


class Block(ABC, Generic[T]):
    """A context manager that is written as a generator which yields once, and that comes to its
    end however the `with` statement is left.

    An exception can come before the first instruction of an `__exit__`. So the generator is held
    by nothing but the very object that the statement calls at its end: once the statement is
    left that object is gone, and the generator closed. (What an `__exit__` itself knows of stays
    alive with the traceback, for as long as anybody looks at that.)
    """

    _entered: Callable[[], Generator[T] | None] | None = None
    """Finds the generator of the `with` statement that is just being entered."""

    @cached_property
    def _kept(self) -> list[Generator[T]]:
        """Those that were entered by no `with` statement, but by hand or an ExitStack."""
        return []

    @abstractmethod
    def _block(self) -> Generator[T]:
        """What comes before the block, what the block is given, and what comes after it."""

    def __enter__(self) -> T:
        entered, self._entered = self._entered, None
        steps = entered and entered()
        if steps is None:
            steps = self._block()
            self._kept.append(steps)
        try:
            return next(steps)
        except BaseException:
            steps.close()
            raise

    __exit__ = _Exit()
