"""Shows other processes that a file is being upgraded, so that they wait for as long as it takes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from mqlite.stores.sqlite.companion_files import CompanionFile, remove_companion

_SUFFIX: Final = "-upgrade"


@contextmanager
def held(database: Path | None) -> Iterator[None]:
    """Locks `<database>-upgrade`. If that fails, the others only give up sooner."""
    with ExitStack() as cleanup:
        if database is not None:
            cleanup.callback(remove_companion, database, _SUFFIX)
            with suppress(OSError):
                cleanup.enter_context(CompanionFile(database, _SUFFIX)).try_lock()
        yield


def is_held(database: Path) -> bool:
    with suppress(OSError), CompanionFile(database, _SUFFIX, create=False) as file:
        return not file.try_lock(shared=True)
    return False
