"""Metrics counters that cover all processes of a file.

Each process increments records in its own memory-mapped *slot* file (see `registry.py`), which
outlives the process. To report metrics, a process reads the other slot files and adds their
increases to its own meters.
"""

from __future__ import annotations

import mmap
import os
from array import array
from bisect import bisect_left
from contextlib import suppress
from pathlib import Path
from typing import Final

from mqlite.engine.steps import CountMessageEvent
from mqlite.observation.recorder import StoreMeters
from mqlite.observation.vocabulary import FILTER_EVENTS, MESSAGE_EVENTS, STORAGE_BUCKET_BOUNDS_S
from mqlite.runtime.locks import new_lock
from mqlite.stores.sqlite.companion_files import CompanionFile
from mqlite.stores.sqlite.processes.registry import iter_slot_files, slot_suffix

_RECORD_INTEGERS: Final = 32
"""The number of integers in a record.

The first integer is the record's key, which says what it counts. A positive key is a queue's id. A
negative key is `~kind`, for a kind of storage operation. A key of 0 marks an unused record. The
file's first record holds no counts, because the registry uses that space.
"""
_RECORD_BYTES: Final = 8 * _RECORD_INTEGERS
_INITIAL_RECORDS: Final = 16
_MAX_RECORDS: Final = 16_384
"""Beyond this the oldest records are reused, since a program may keep creating and deleting
queues."""
_EVENTS: Final = (*MESSAGE_EVENTS, *FILTER_EVENTS)
_COLUMNS: Final = {event: column for column, event in enumerate(_EVENTS, 1)}
"""In a queue's record, the index of each event's count."""
_TOTAL_NS_INDEX: Final = 1
"""In a storage operation's record, the index of the total time."""
_HISTOGRAM_INDEX: Final = 2
"""The index at which that record's histogram starts."""


class SharedCounters:
    """Writes this process's counts, and reads those of the others. Safe to share between threads.
    On a full disk, other processes miss this one's counts."""

    def __init__(self, database: Path, recorder: StoreMeters) -> None:
        self._database = database
        self._recorder = recorder
        self._lock = new_lock()
        self._slot = -1
        """This process's slot, or -1 while it has none."""
        self._records: dict[int, memoryview] = {}
        """This process's records, by key."""
        self._numbers: memoryview = memoryview(b"").cast("q")
        """The mapped slot file, as 64-bit integers."""
        self._next_free_record = 1
        self._last_merged: dict[tuple[int, int], array[int]] = {}
        """The values at the last merge, by the file's inode and the record's number."""

    def attach(self, slot: int) -> None:
        """Starts counting in this slot, on top of the counts that earlier processes left in it."""
        with self._lock, suppress(OSError):
            self.detach()
            self._slot = slot
            with CompanionFile(self._database, slot_suffix(slot), create=False) as file:
                self._merge(file)
                if (records := file.size // _RECORD_BYTES) > 1:
                    self._map(file, records)
            keys = self._numbers[_RECORD_INTEGERS::_RECORD_INTEGERS]
            self._records = {key: self._record(at) for at, key in enumerate(keys, 1) if key}
            self._next_free_record = len(self._records) + 1

    def detach(self) -> None:
        self._slot = -1
        self._records = {}
        self._numbers = memoryview(b"").cast("q")
        self._next_free_record = 1

    def count_event(self, event: CountMessageEvent) -> None:
        if column := _COLUMNS.get(event.event):
            record = self._records.get(event.queue_id) or self._allocate(event.queue_id)
            record[column] += event.count

    def record_duration(self, kind: int, seconds: float) -> None:
        record = self._records.get(~kind) or self._allocate(~kind)
        record[_HISTOGRAM_INDEX + bisect_left(STORAGE_BUCKET_BOUNDS_S, seconds)] += 1
        record[_TOTAL_NS_INDEX] += int(seconds * 1e9)

    def _allocate(self, key: int) -> memoryview:
        """Returns the record for this key, taking a new one if needed. If the file cannot grow, the
        record is in private memory."""
        with self._lock:
            if (record := self._records.get(key)) is None:
                try:
                    record = self._next_record()
                except (OSError, ValueError):
                    record = None
                # `detach` takes no lock, so a concurrent `close` can leave the record empty.
                if not record:
                    record = memoryview(bytearray(_RECORD_BYTES)).cast("q")
                self._records.pop(record[0], None)
                # Clear the key first and set it last, so that no reader sees old counts under the
                # new key.
                record[0] = 0
                record[:] = memoryview(bytes(_RECORD_BYTES)).cast("q")
                record[0] = key
                self._records[key] = record
            return record

    def _next_record(self) -> memoryview:
        if self._next_free_record >= _MAX_RECORDS:
            self._next_free_record = 1
        if self._next_free_record * _RECORD_INTEGERS >= len(self._numbers):
            records = min(max(2 * self._next_free_record, _INITIAL_RECORDS), _MAX_RECORDS)
            with CompanionFile(self._database, slot_suffix(self._slot), create=False) as file:
                # Write real zeros: on a full disk, touching a sparse mapped page kills the process.
                start = max(file.size, _RECORD_BYTES)
                file.write(bytes(max(records * _RECORD_BYTES - start, 0)), start)
                self._map(file, records)
        self._next_free_record += 1
        return self._record(self._next_free_record - 1)

    def _map(self, file: CompanionFile, records: int) -> None:
        self._numbers = memoryview(mmap.mmap(file.descriptor, records * _RECORD_BYTES)).cast("q")

    def _record(self, number: int) -> memoryview:
        return self._numbers[number * _RECORD_INTEGERS : (number + 1) * _RECORD_INTEGERS]

    def merge_other_processes(self) -> None:
        """Adds to the meters what other processes have counted since the last call."""
        with self._lock, suppress(OSError):
            for slot, file in iter_slot_files(self._database):
                if slot != self._slot and self._slot >= 0:
                    self._merge(file)

    def _merge(self, file: CompanionFile) -> None:
        """Adds the increases in one slot file to the meters."""
        data, inode = file.read(), os.fstat(file.descriptor).st_ino
        for number in range(1, len(data) // _RECORD_BYTES):
            record = array("q", data[number * _RECORD_BYTES : (number + 1) * _RECORD_BYTES])
            seen = self._last_merged.get((inode, number))
            if not record[0] or record == seen:
                continue
            # If the record is new, or was reused for another key, all of its counts are new.
            if seen is None or seen[0] != record[0]:
                seen = array("q", bytes(_RECORD_BYTES))
            self._add_to_meters(
                record[0], [max(new - old, 0) for new, old in zip(record, seen, strict=True)]
            )
            self._last_merged[inode, number] = record

    def _add_to_meters(self, key: int, increases: list[int]) -> None:
        if key < 0:
            buckets = increases[
                _HISTOGRAM_INDEX : _HISTOGRAM_INDEX + len(STORAGE_BUCKET_BOUNDS_S) + 1
            ]
            self._recorder.storage.merge_from_process(
                ~key, buckets, increases[_TOTAL_NS_INDEX] / 1e9
            )
            return
        for event, column in _COLUMNS.items():
            if increases[column]:
                self._recorder.message_events.count_event(
                    CountMessageEvent(event, key, increases[column])
                )
