"""Tracks which processes have a file open, and which have died.

Each process holds a shared lock on `<database>-state`, and an exclusive lock on its *slot*, a file
named `<database>-p<number>`. A process that takes leases on messages writes a random *mark* into
its slot and into its lease tokens. The system unlocks the slot when the process ends, so a mark in
an unlocked slot belongs to a dead process.

The state file is also mapped as shared memory, the *board*. Its `LEASE_HOLDER_FLAGS_START` entries are *hints*: they
show which slots have a mark, without reading the files.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from time import monotonic
from typing import Final

from mqlite.errors import DatabaseLocked
from mqlite.runtime.lazy_imports import random
from mqlite.stores.sqlite.companion_files import CompanionFile, companion_path, remove_companion
from mqlite.stores.sqlite.processes import board
from mqlite.stores.sqlite.processes.board import STATE_FILE_SUFFIX, SharedMemoryState

MARK_BYTES: Final = 8

_OPENING_S: Final = 60.0
"""How long a process waits for the first one, which may be migrating a large file."""
_GRACE_S: Final = 0.5
"""How long to wait for another starting process to finish a step of its registration."""
_RETRY_S: Final = 0.004
_NO_MARK: Final = bytes(MARK_BYTES)


def slot_suffix(slot: int) -> str:
    return f"-p{slot}"


def socket_suffix(slot: int) -> str:
    return f"-p{slot}.sock"


def iter_slot_files(database: Path) -> Iterator[tuple[int, CompanionFile]]:
    """Yields each slot's number and file. The file stays open until the next iteration."""
    for slot in count():
        try:
            file = CompanionFile(database, slot_suffix(slot), create=False)
        except (PermissionError, FileNotFoundError):
            if os.path.lexists(companion_path(database, slot_suffix(slot))):
                continue
            return
        with file:
            yield slot, file


class ProcessRegistration:
    """This process's registration.

    Create it, call `register`, prepare the database if `is_first_process` is set, and then call `admit_others`.
    """

    def __init__(self, database: Path, shared: SharedMemoryState) -> None:
        """Raises DatabaseLocked, OSError."""
        self.board = shared
        self.slot = 0
        self.lease_mark = ""
        """The mark in this process's lease tokens, or "" until `register_as_lease_holder` is called."""
        self.is_first_process = False
        """Whether no other process is registered. Others then wait until `admit_others`."""
        self._database = database
        self._slot_file: CompanionFile | None = None
        self._state_is_exclusive = False
        self._state = self._lock_state(_OPENING_S)

    def _lock_state(self, timeout: float) -> CompanionFile:
        """Opens and locks `<database>-state`, and retries for up to `timeout` seconds."""
        started = monotonic()
        while True:
            waited = monotonic() - started
            try:
                state = CompanionFile(self._database, STATE_FILE_SUFFIX)
            except PermissionError:  # its creator may not have set the mode yet
                if waited > _GRACE_S and not self._remove_stale_state():
                    raise
            else:
                try:
                    if self._try_lock_state(state, waited) and state.is_still_at_path:
                        return state
                except BaseException:
                    state.close()
                    raise
                state.close()
            if waited > timeout:
                raise DatabaseLocked(
                    f"another process has been opening or closing {self._database} for {waited:.0f} s"
                )
            time.sleep(random.uniform(0.5, 1.5) * min(_RETRY_S + waited / 8, 0.1))

    def _remove_stale_state(self) -> bool:
        """Deletes another user's state file if the database has no write-ahead log, which shows
        that no process has it open. Returns whether the file was deleted."""
        unused = not companion_path(self._database, "-wal").exists()
        return unused and remove_companion(self._database, STATE_FILE_SUFFIX)

    def _try_lock_state(self, state: CompanionFile, waited: float) -> bool:
        """Locks the state file, exclusively if possible, and sets `is_first_process`. Returns False if the
        caller must try again."""
        self._state_is_exclusive = state.try_lock()
        if not self._state_is_exclusive and not state.try_lock(shared=True):
            return False
        # A slot that cannot be locked belongs to a running process.
        any_slot_in_use = any(
            not file.try_lock(shared=True) for _, file in iter_slot_files(self._database)
        )
        self.is_first_process = self._state_is_exclusive and not any_slot_in_use
        # With only a shared lock and no slot in use, another process is starting too. Retry, or
        # neither might become `is_first_process` and prepare the database.
        return self._state_is_exclusive or any_slot_in_use or waited > _GRACE_S

    def register(self, now: int, *, alone: bool) -> None:
        """Takes a slot. A process that is `alone`, the only one with the database open, first
        removes what earlier processes left behind. Raises OSError."""
        if alone:
            self._remove_slots()
        if alone or (self._state_is_exclusive and self._state.size < board.BOARD_SIZE_BYTES):
            with suppress(OSError):  # on a full disk the processes work without the board
                self._state.write(bytes(board.BOARD_SIZE_BYTES))
        attached = self.board.attach(self._database)
        numbers = self.board.numbers
        numbers[board.OPENED_AT] = numbers[board.OPENED_AT] or now
        # `OTHER_PROCESS_JOINED` means that other processes might have the file open. Without the board this
        # process cannot see them arrive, so it must assume that they have.
        numbers[board.OTHER_PROCESS_JOINED] = not (alone and attached)
        for slot in count():
            if self._try_take_slot(slot):
                return

    def _try_take_slot(self, slot: int) -> bool:
        """Takes the slot unless it is locked, or still has the mark of a dead process."""
        try:
            file = CompanionFile(self._database, slot_suffix(slot))
        except PermissionError:
            if companion_path(self._database, slot_suffix(slot)).exists():
                return False
            raise
        if not file.try_lock() or _mark_of(file):
            file.close()
            return False
        self.slot, self._slot_file = slot, file
        return True

    def admit_others(self) -> None:
        """Downgrades the state lock to shared, so that other processes can register."""
        while not self._state.try_lock(shared=True):
            time.sleep(_RETRY_S)
        self._state_is_exclusive = False

    def register_as_lease_holder(self) -> str:
        """Registers this process as a lease holder, and returns the mark for its lease tokens."""
        self.lease_mark = self.lease_mark or os.urandom(MARK_BYTES // 2).hex()
        if self._slot_file is not None:
            if self.slot < board.MAX_PROCESS_SLOTS:
                self.board.numbers[board.LEASE_HOLDER_FLAGS_START + self.slot] = 1
            with suppress(OSError):  # on a full disk, a dead process's leases simply expire
                self._slot_file.write(self.lease_mark.encode())
        return self.lease_mark

    def let_leases_outlive_process(self) -> None:
        """Lets this process's leases outlive it. With its mark erased, other processes do not
        reclaim them."""
        if self._slot_file is not None and self.lease_mark:
            self._erase_mark(self.slot, self._slot_file)

    def iter_dead_lease_marks(self, *, scan_files: bool) -> Iterator[str]:
        """Yields the marks of processes that have ended.

        The caller must reclaim a mark's leases before it continues, because the mark is then
        erased. Unless `scan_files` is set, this trusts the hints.
        """
        hints = self.board.numbers[
            board.LEASE_HOLDER_FLAGS_START : board.LEASE_HOLDER_FLAGS_START
            + board.MAX_PROCESS_SLOTS
        ]
        # The hints cover only the first `MAX_PROCESS_SLOTS` slots. Read the files if higher slots are likely:
        # this process has one, or the last hint is set.
        if scan_files or self.slot >= board.MAX_PROCESS_SLOTS or hints[-1]:
            suspects = [slot for slot, file in iter_slot_files(self._database) if _mark_of(file)]
        else:
            suspects = [slot for slot, holding in enumerate(hints) if holding]
        for slot in suspects:
            if slot == self.slot:
                continue
            with (
                suppress(FileNotFoundError, PermissionError),
                CompanionFile(self._database, slot_suffix(slot), create=False) as file,
            ):
                if file.try_lock(shared=True) and (mark := _mark_of(file)):
                    # Unlock during the recovery. If this process were suspended with the lock, no
                    # other could finish the recovery.
                    file.unlock()
                    yield mark
                    if file.try_lock() and _mark_of(file) == mark:
                        self._erase_mark(slot, file)

    def _erase_mark(self, slot: int, file: CompanionFile) -> None:
        with suppress(OSError):
            file.write(_NO_MARK)
        if slot < board.MAX_PROCESS_SLOTS:
            self.board.numbers[board.LEASE_HOLDER_FLAGS_START + slot] = 0

    def reregister_if_files_replaced(self, now: int) -> bool:
        """Registers again if the state or slot file was deleted or replaced, and returns whether it
        did. Raises DatabaseLocked, OSError."""
        if self._slot_file is None or (
            self._state.is_still_at_path and self._slot_file.is_still_at_path
        ):
            return False
        state, file = self._state, self._slot_file
        self._state = self._lock_state(_GRACE_S * 2)
        state.close()
        try:
            self.register(now, alone=False)
        finally:
            self.admit_others()
        if self.lease_mark:
            # Erase the mark in the old file. Passing `MAX_PROCESS_SLOTS` as the slot leaves the hints alone.
            self._erase_mark(board.MAX_PROCESS_SLOTS, file)
            self.register_as_lease_holder()
        file.close()
        return True

    def try_lock_as_last_process(self) -> bool:
        """Returns whether this is the last process. If so, new processes wait until `unregister`."""
        self._state_is_exclusive = self._state_is_exclusive or (
            self._state.try_lock() and self._state.is_still_at_path
        )
        others = (file for slot, file in iter_slot_files(self._database) if slot != self.slot)
        self._state_is_exclusive = self._state_is_exclusive and all(
            file.try_lock(shared=True) for file in others
        )
        return self._state_is_exclusive

    def unregister(self, *, last: bool) -> None:
        """Unregisters this process. The `last` one also deletes the files."""
        self.board.detach()
        if self._slot_file is not None:
            self._slot_file.close()
        if last:
            self._remove_slots()
            remove_companion(self._database, STATE_FILE_SUFFIX)
        self._state.close()
        if last and sys.platform == "win32":  # only a file that no process has open can be deleted
            remove_companion(self._database, STATE_FILE_SUFFIX)

    def _remove_slots(self) -> None:
        found = 0
        while companion_path(self._database, slot_suffix(found)).exists():
            found += 1
        for slot in reversed(range(found)):  # highest first, so that a crash leaves no gap
            remove_companion(self._database, socket_suffix(slot))
            remove_companion(self._database, slot_suffix(slot))


def _mark_of(file: CompanionFile) -> str:
    mark = file.read(MARK_BYTES)
    return mark.decode() if len(mark) == MARK_BYTES and mark.isalnum() else ""
