"""Shares metrics counters between all processes that use one database file.

Any process should be able to report the totals of all processes. So each process writes its counts
to a memory-mapped file, which the other processes can read. Each slot has its own file. When a
process exits, its file stays, and the next process that gets the slot continues to count in that
file.

A slot file is an array of fixed-size *records*, and each record is an array of integers. There are
two types of record:

- A queue's record counts events, such as sent messages.
- The record for a kind of storage operation, such as a read, holds the operations' durations.

Counts start at record 1. The space of record 0 belongs to `registry.py`, which creates the files.

Before a process reports metrics, it *merges* the other slots' files. That is, it works out how much
each count has grown since the last merge, and adds the growth to its in-memory metrics, the
`meters`.
"""

from __future__ import annotations

import mmap
import os
from array import array
from bisect import bisect_left
from contextlib import suppress
from pathlib import Path
from typing import Final

from mqlite.engine.effects import CountMessageEvent
from mqlite.observation.recorder import StoreMeters
from mqlite.observation.vocabulary import FILTER_EVENTS, MESSAGE_EVENTS, STORAGE_BUCKET_BOUNDS_S
from mqlite.runtime.interrupts import SuppressSystemErrors
from mqlite.runtime.locks import new_lock
from mqlite.stores.sqlite.companion_files import CompanionFile
from mqlite.stores.sqlite.processes.registry import iter_slot_files, slot_suffix

_RECORD_INTEGERS: Final = 32
"""The number of 64-bit integers in a record."""
_RECORD_BYTES: Final = 8 * _RECORD_INTEGERS
_INITIAL_RECORDS: Final = 16
_MAX_RECORDS: Final = 16_384
"""The maximum number of records in a slot file. A program may keep creating and deleting queues,
and each new queue needs a record. When the file is full, its oldest records are reused."""

# The following constants are indexes of the integers within a record.
_KEY_INDEX: Final = 0
"""The index of the record's key, which says what the record counts:

- A positive key is a queue's id.
- A negative key is a kind of storage operation. Kinds are numbered from 0, so the key is `~kind`:
  -1 for kind 0, -2 for kind 1, and so on.
- 0 marks an unused record.
"""
_EVENT_NAMES: Final = (*MESSAGE_EVENTS, *FILTER_EVENTS)
_INDEX_BY_EVENT: Final = {name: index for index, name in enumerate(_EVENT_NAMES, start=1)}
"""In a queue's record, the index of each event's count."""
_TOTAL_NS_INDEX: Final = 1
"""In a storage operation's record, the index of the total time."""
_HISTOGRAM_INDEX: Final = 2
"""In a storage operation's record, the index at which the histogram of durations starts."""


class SharedCounters:
    """Writes this process's counts, and reads the counts of the other processes.

    Threads may share an instance. A full disk causes no error, but the other processes may then
    miss this process's counts.
    """

    def __init__(self, database: Path, meters: StoreMeters) -> None:
        self._database = database
        self._meters = meters
        self._lock = new_lock()
        self._slot = -1
        """This process's slot, or -1 while it has none."""
        self._records_by_key: dict[int, memoryview] = {}
        self._mapped_integers: memoryview = memoryview(b"").cast("q")
        """This process's mapped slot file, as 64-bit integers (the format "q")."""
        self._next_free_record = 1
        self._last_merged: dict[tuple[int, int], array[int]] = {}
        """A copy of each record as it was at the last merge. The dictionary is indexed by the slot
        file's inode and the record's position in that file."""

    def attach(self, slot: int) -> None:
        """Starts counting in this slot, on top of the counts that earlier processes left in it."""
        with self._lock, suppress(OSError):
            self.detach()
            self._slot = slot
            with CompanionFile(self._database, slot_suffix(slot), create=False) as file:
                # Merge those earlier counts now, because later merges skip this process's own slot.
                self._merge_slot_file(file)
                record_count = file.size // _RECORD_BYTES
                if record_count > 1:
                    self._map(file, record_count)
            # Take the first integer, the key, of each record from record 1 on.
            keys = self._mapped_integers[_RECORD_INTEGERS::_RECORD_INTEGERS]
            self._records_by_key = {
                key: self._record_at(position) for position, key in enumerate(keys, start=1) if key
            }
            self._next_free_record = len(self._records_by_key) + 1

    def detach(self) -> None:
        self._slot = -1
        self._records_by_key = {}
        self._mapped_integers = memoryview(b"").cast("q")
        self._next_free_record = 1

    def count_event(self, counted: CountMessageEvent) -> None:
        """Adds to a queue's count of one event, such as sent messages."""
        if index := _INDEX_BY_EVENT.get(counted.event):
            key = counted.queue_id
            record = self._records_by_key.get(key) or self._allocate_record(key)
            record[index] += counted.count

    def forget_queue(self, queue_id: int) -> None:
        """Frees this process's view of a deleted queue's record. The others can still merge it."""
        self._records_by_key.pop(queue_id, None)

    def record_duration(self, kind: int, seconds: float) -> None:
        """Adds one duration to the record for this kind of storage operation."""
        record = self._records_by_key.get(~kind) or self._allocate_record(~kind)
        record[_HISTOGRAM_INDEX + bisect_left(STORAGE_BUCKET_BOUNDS_S, seconds)] += 1
        record[_TOTAL_NS_INDEX] += int(seconds * 1e9)

    def _allocate_record(self, key: int) -> memoryview:
        """Returns the record for this key, and allocates a new record if the key has none.

        If the slot file cannot provide a record, for example on a full disk, this returns a
        substitute in ordinary memory. Counting then continues, but other processes cannot see the
        counts.
        """
        with self._lock:
            if (record := self._records_by_key.get(key)) is None:
                with SuppressSystemErrors(), suppress(ValueError):
                    record = self._next_record()
                # `record` is None after an error. It is an empty view if another thread has just
                # unmapped the file by calling `detach`. Use a substitute in both cases.
                if not record:
                    record = memoryview(bytearray(_RECORD_BYTES)).cast("q")
                self._records_by_key.pop(record[_KEY_INDEX], None)  # if the record is being reused
                # Clear the key first and set it last, so that no reader sees old counts under the
                # new key.
                record[_KEY_INDEX] = 0
                record[:] = memoryview(bytes(_RECORD_BYTES)).cast("q")
                record[_KEY_INDEX] = key
                self._records_by_key[key] = record
            return record

    def _next_record(self) -> memoryview:
        """Takes the next record of the slot file, and grows the file if needed."""
        if self._next_free_record >= _MAX_RECORDS:
            self._next_free_record = 1
        if self._next_free_record * _RECORD_INTEGERS >= len(self._mapped_integers):
            record_count = min(max(2 * self._next_free_record, _INITIAL_RECORDS), _MAX_RECORDS)
            with CompanionFile(self._database, slot_suffix(self._slot), create=False) as file:
                # Grow the file by writing zeros, which allocates the disk space now. If the file
                # were sparse, writing to the mapping on a full disk would kill the process.
                start = max(file.size, _RECORD_BYTES)
                file.write(bytes(max(record_count * _RECORD_BYTES - start, 0)), start)
                self._map(file, record_count)
        self._next_free_record += 1
        return self._record_at(self._next_free_record - 1)

    def _map(self, file: CompanionFile, record_count: int) -> None:
        self._mapped_integers = memoryview(
            mmap.mmap(file.descriptor, record_count * _RECORD_BYTES)
        ).cast("q")

    def _record_at(self, position: int) -> memoryview:
        start = position * _RECORD_INTEGERS
        return self._mapped_integers[start : start + _RECORD_INTEGERS]

    def merge_other_processes(self) -> None:
        """Adds to the meters what other processes have counted since the last call."""
        with self._lock, suppress(OSError):
            for slot, file in iter_slot_files(self._database):
                if slot != self._slot and self._slot >= 0:
                    self._merge_slot_file(file)

    def _merge_slot_file(self, file: CompanionFile) -> None:
        """Adds the increases in one slot file to the meters."""
        data, inode = file.read(), os.fstat(file.descriptor).st_ino
        for position in range(1, len(data) // _RECORD_BYTES):
            record = array("q", data[position * _RECORD_BYTES : (position + 1) * _RECORD_BYTES])
            previous = self._last_merged.get((inode, position))
            if not record[_KEY_INDEX] or record == previous:
                continue
            # If the record is new, or was reused for another key, all of its counts are new.
            if previous is None or previous[_KEY_INDEX] != record[_KEY_INDEX]:
                previous = array("q", bytes(_RECORD_BYTES))
            increases = [max(new - old, 0) for new, old in zip(record, previous, strict=True)]
            key = record[_KEY_INDEX]
            if key < 0:
                self._add_durations(kind=~key, increases=increases)
            else:
                self._add_event_counts(queue_id=key, increases=increases)
            self._last_merged[inode, position] = record

    def _add_durations(self, kind: int, increases: list[int]) -> None:
        bucket_count = len(STORAGE_BUCKET_BOUNDS_S) + 1
        histogram = increases[_HISTOGRAM_INDEX : _HISTOGRAM_INDEX + bucket_count]
        self._meters.storage.merge_from_process(kind, histogram, increases[_TOTAL_NS_INDEX] / 1e9)

    def _add_event_counts(self, queue_id: int, increases: list[int]) -> None:
        for event, index in _INDEX_BY_EVENT.items():
            if increases[index]:
                self._meters.message_events.count_event(
                    CountMessageEvent(event, queue_id, increases[index])
                )
