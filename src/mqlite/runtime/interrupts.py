"""Locks, events, calls and logging that survive exceptions raised by signal handlers.

Ctrl-C, a SIGALRM timeout and `PyThreadState_SetAsyncExc` raise an exception, called an *interrupt*
here, wherever CPython checks for signals: after a C function returns, on entry to a Python
function, and at a backward jump. Code that holds a resource must therefore follow three rules:

- A single C call is atomic. So `with lock:` is safe, and so is a C function such as `lock.release`
  as the first call of a `finally`. Attribute reads and writes with no call in between are also
  atomic.
- The result of `lock.acquire()` can be lost although the lock was acquired. Use `try_acquire`.
- `Condition`, `Event` and the classes built on them are written in Python. An interrupt can leave
  their inner lock held, and their next user hangs. Use `InterruptibleEvent` or `run_uninterrupted`.
"""

from __future__ import annotations

import _thread
import logging
import threading
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import Final, Generic, TypeVar

from mqlite.runtime import forks
from mqlite.runtime.locks import new_lock
from mqlite.runtime.safe_logging import sanitize
from mqlite.runtime.threads import new_daemon_thread

T = TypeVar("T")

CLEANUP_TIMEOUT_S: Final = 1.0
"""How long a thread waits for another thread that cleans up, or writes a log record, for it."""


def try_acquire(lock: threading.Lock, timeout: float = 0) -> bool:
    """Acquires the lock within `timeout` seconds, and returns whether it succeeded.

    This is `lock.acquire(True, timeout)`, except that an interrupt cannot lose the result. CPython
    checks for signals after a direct call. When `map` makes the call, there is no check between
    acquiring the lock and returning to our caller.
    """
    (acquired,) = map(lock.acquire, (True,), (timeout,))
    return acquired


def reraise_if_interrupt(error: OSError) -> None:
    """Re-raises the error if a signal handler raised it. Does nothing if a system call did.

    A signal handler may raise TimeoutError, which is an OSError too, but has no `errno`.
    """
    if error.errno is None:
        raise error


class InterruptibleEvent(threading.Event):
    """An event whose methods may be interrupted at any point without leaving it unusable. After
    such an interrupt, `wait` may return early although the event is not set."""

    def __init__(self) -> None:
        # This class replaces the state of `Event`, so it does not call `super().__init__`.
        self._is_set = False
        self._gate = new_lock()
        """Locked while the event is not set. Waiters block on it."""
        self._gate.acquire()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        try:  # noqa: SIM105 - an interrupt in `suppress` would skip the release
            self._gate.release()
        except RuntimeError:  # already released
            pass

    def clear(self) -> None:
        self._is_set = False
        self._gate.acquire(blocking=False)

    def wait(self, timeout: float | None = None) -> bool:
        # Block until `set` releases the gate; a timeout of -1 means no limit. Acquiring the gate
        # locks it again. So if the event is still set then, release the gate for the next waiter.
        if (
            not self._is_set
            and try_acquire(self._gate, -1 if timeout is None else timeout)
            and self._is_set
        ):
            self.set()
        return self._is_set


def run_in_new_thread(call: Callable[[], object]) -> None:
    """Runs `call` in a new `threading.Thread`, where no signal handler can interrupt it.

    Invoke it as `_thread.start_new_thread(run_in_new_thread, (call,))`. That starts two threads:

    1. A raw `_thread` thread runs this function. Starting it is a single C call, which an interrupt
       cannot leave half done.
    2. This function starts a `threading.Thread` for `call`. The raw thread should not run `call`,
       because a raw thread that logs stays in `threading.enumerate()` forever.
    """
    try:
        new_daemon_thread(call, "mqlite-call").start()
    except RuntimeError:
        call()  # the interpreter is shutting down, and starts no more threads


class ThreadCall(Generic[T]):
    """A call that runs in another thread, with an interrupt-safe wait for its result."""

    _result: T

    def __init__(self, work: Callable[[], T]) -> None:
        self.failed = False
        """Whether the call has raised an exception."""
        self._error: BaseException | None = None
        self._running = new_lock()
        """Held until the call has finished, so acquiring it waits for the call."""
        self._running.acquire()
        self._context = copy_context()
        self._work = work

    def start(self) -> None:
        """Runs `__call__` in a new thread."""
        try:
            _thread.start_new_thread(run_in_new_thread, (self,))
        except RuntimeError:  # the interpreter is shutting down
            self()

    def __call__(self) -> None:
        """Does the work in the current thread, and keeps its result or error for `result`."""
        try:
            self._result = self._context.run(self._work)
        except BaseException as error:
            self.failed = True
            self._error = error
        self._running.release()

    def result(self) -> T:
        """Waits for the call, and returns its result or raises its error. Call this only once."""
        with self._running:
            pass
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # break the reference cycle through the traceback
        return self._result

    def wait_briefly(self) -> None:
        """Waits for the call, but for no more than `CLEANUP_TIMEOUT_S`."""
        if try_acquire(self._running, CLEANUP_TIMEOUT_S):
            self._running.release()


def run_uninterrupted(work: Callable[[], T], undo: Callable[[T], object] = lambda _: None) -> T:
    """Runs `work` in a thread that no signal handler interrupts, and returns its result.

    If the wait is interrupted, `work` still finishes, and its result is passed to `undo`.
    """
    # A server's master process must not start threads. Even one that has finished its work could
    # still hold the GIL when the server forks, and the new worker would hang.
    if forks.is_prefork_master():
        return work()
    call = ThreadCall(work)
    undo_call = ThreadCall(lambda: undo(call.result()))
    try:
        call.start()
        return call.result()
    except BaseException:
        # Unless `work` itself has raised, this is an interrupt, and the result must be undone.
        if not call.failed:
            # `undo_call.start()` is a Python call, which a second interrupt could prevent.
            _thread.start_new_thread(run_in_new_thread, (undo_call,))
            undo_call.wait_briefly()
        raise


class InterruptSafeLogger(logging.Logger):
    """Forwards records to another logger, in a thread that no signal handler interrupts. An
    interrupt could otherwise leave the locks of `logging` held, and block every thread that
    logs."""

    def __init__(self, logger: logging.Logger) -> None:
        super().__init__(logger.name)
        self._inner = logger

    def isEnabledFor(self, level: int) -> bool:
        # Avoid `inner.isEnabledFor`, which takes a lock.
        inner = self._inner
        return level > inner.manager.disable and level >= inner.getEffectiveLevel()

    def handle(self, record: logging.LogRecord) -> None:
        sanitize(record)
        write_call = ThreadCall(partial(self._inner.handle, record))
        write_call.start()
        # The wait is limited: this thread may have been interrupted while logging, and still hold
        # the lock that the writing thread needs.
        write_call.wait_briefly()
