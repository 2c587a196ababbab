"""A base class for context managers whose cleanup runs even if Ctrl-C arrives at the worst moment.

A signal handler can raise an exception, an *interrupt*, on entry to any Python function. If that
function is `__exit__`, an ordinary context manager never cleans up.

So the class here keeps the cleanup in a generator, which only the `with` statement keeps alive.
CPython frees the generator when the statement ends, even after an interrupt. Freeing a generator
closes it, which runs its `finally` blocks.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator
from functools import cached_property, partial
from types import TracebackType
from typing import Any, Generic, TypeVar
from weakref import ref

T = TypeVar("T")


class _ExitDescriptor:
    """Serves as `__exit__`, so that merely looking up that method creates the generator.

    This works because a `with` statement looks up `__exit__` before it calls `__enter__`:

    1. The statement looks up `__exit__`. `__get__` creates the generator, and returns an exit
       function that holds the only strong reference to the generator.
    2. The statement calls `__enter__`, which starts the generator through a weak reference.
    3. After its body, the statement calls the exit function, which finishes the generator. If an
       interrupt prevents that, the statement still discards the function, and so frees the
       generator.

    Without a `with` statement, `__enter__` creates the generator itself. It pushes the generator
    onto the stack `_explicitly_entered`, from which the exit function pops it.
    """

    def __get__(
        self, manager: InterruptSafeContextManager[Any] | None, _: type
    ) -> Callable[..., None]:
        if manager is None:
            # An ExitStack looks `__exit__` up on the class, and passes the instance later.
            return lambda manager, *exc_info: _finish_generator(
                manager._explicitly_entered.pop, *exc_info
            )
        if manager._explicitly_entered:
            # `__enter__` was called by hand, and has already started a generator.
            return partial(_finish_generator, manager._explicitly_entered.pop)
        # A `with` statement is being entered: step 1 above.
        generator = manager._enter_and_exit()
        manager._pending_generator = ref(generator)
        exit_function: Any = partial(_finish_generator, manager._pending_generator)
        # This attribute is never read: it is the strong reference. If the generator were an
        # argument instead, an interrupt's traceback would keep it alive, and delay the cleanup.
        exit_function.generator = generator
        return exit_function  # type: ignore[no-any-return]


class InterruptSafeContextManager(ABC, Generic[T]):
    """A context manager that a subclass writes as a generator, as with `contextlib.contextmanager`.

    In a `with` statement, no interrupt can skip the generator's cleanup. The object also works with
    an ExitStack, or with explicit calls of `__enter__` and `__exit__`, but without that guarantee.
    """

    _pending_generator: Callable[[], Generator[T] | None] | None = None
    """A weak reference to the generator of the `with` statement that is being entered."""

    @cached_property
    def _explicitly_entered(self) -> list[Generator[T]]:
        """The generators that were started by an explicit `__enter__` or an ExitStack."""
        return []

    @abstractmethod
    def _enter_and_exit(self) -> Generator[T]:
        """Sets up, yields the value for `as` once, and cleans up."""

    def __enter__(self) -> T:
        weak_generator, self._pending_generator = self._pending_generator, None
        generator = None if weak_generator is None else weak_generator()
        if generator is None:
            # The caller is not a `with` statement, which would have looked up `__exit__` first.
            generator = self._enter_and_exit()
            self._explicitly_entered.append(generator)
        try:
            return next(generator)
        except BaseException:
            generator.close()
            raise

    __exit__ = _ExitDescriptor()


def _finish_generator(
    get_generator: Callable[[], Generator[Any] | None],
    exc_type: type[BaseException] | None,
    error: BaseException | None,
    traceback: TracebackType | None,
) -> None:
    """Does the work of `__exit__`: resumes the generator after its `yield`. If the `with` body has
    raised an exception, that is thrown into the generator.

    `get_generator` is either a weak reference to the generator, or `_explicitly_entered.pop`.
    """
    generator = get_generator()
    if generator is None:  # The garbage collector is closing it together with the caller's frame.
        return
    try:
        if error is None:
            next(generator, None)
        else:
            generator.throw(error)
    except BaseException as raised:
        if raised is not error:
            raise
        # The generator has re-raised the `with` body's exception. The `with` statement raises it
        # again when this returns, so restore its original traceback.
        raised.with_traceback(traceback)
    finally:
        generator.close()
