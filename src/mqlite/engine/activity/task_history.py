"""Sums up the samples that workers report for each task: in total, by minute and by hour.

A *sample* has the numbers of successful and failed attempts, and histograms of their waiting and
running times. A *period* is one minute or hour, identified by its length (`span_ms`) and start.
Sums are stored as the JSON array `[succeeded, failed, waiting, running]`, in which each histogram
is `[buckets, sum_ms]`.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec

from mqlite.engine.statements import LockKeySpec, Sql
from mqlite.engine.steps import GET_TIME, ExecuteMany, OperationSteps, Statement, operation
from mqlite.types.activity import (
    MAX_STATS_WINDOW_MS,
    MAX_TASK_CHARS,
    MAX_TASKS,
    MAX_TASKS_OF_QUEUE,
    OTHER_TASKS_NAME,
    TaskSample,
    TimeHistogram,
)

TaskKey = tuple[str, str]
"""A queue name and a task name."""

MAX_PERIODS_PER_DELETE: Final = 1_000
_MINUTE: Final = 60_000
_HOUR: Final = 60 * _MINUTE
_RETENTION_MS: Final = {_MINUTE: 2 * _HOUR, _HOUR: MAX_STATS_WINDOW_MS}
"""The retention time for each period length."""

_TASK_IN_LIST: Final = "task_id IN (SELECT value FROM json_each(?))"
LOCK_TASK_HISTORY: Final = Sql.with_advisory_lock(
    "SELECT CAST(? AS TEXT)", key=LockKeySpec((0,), kind="engine")
)
"""Serializes calls of `add`, which reads sums, adds to them in Python and writes them back. The
lock's key is the statement's parameter 0."""
SELECT_TOTALS_BY_ID: Final = Sql.no_lock(
    f"SELECT task_id, totals FROM mqlite_tasks WHERE {_TASK_IN_LIST}"
)
SELECT_NAMES: Final = Sql.no_lock("SELECT task_id, name, first_at FROM mqlite_tasks")
"""Selects each task's id, its `TaskKey` as JSON, and the time of its first sample."""
SELECT_TOTALS: Final = Sql.no_lock("SELECT name, totals FROM mqlite_tasks ORDER BY first_at, name")
SELECT_PERIOD: Final = Sql.no_lock(f"""
    SELECT task_id, totals FROM mqlite_task_periods WHERE span_ms = ? AND start_at = ? AND {_TASK_IN_LIST}
""")
SELECT_SINCE: Final = Sql.no_lock("""
    SELECT task_id, totals FROM mqlite_task_periods WHERE span_ms = ? AND start_at >= ?
""")
SELECT_BETWEEN: Final = Sql.no_lock("""
    SELECT start_at, task_id, totals FROM mqlite_task_periods
     WHERE span_ms = ? AND start_at >= ? AND start_at < ?
""")
SAVE_TASK: Final = Sql.write("""
    INSERT INTO mqlite_tasks (task_id, name, first_at, last_at, totals) VALUES (?, ?, ?, ?, ?)
    ON CONFLICT (task_id) DO UPDATE SET last_at = excluded.last_at, totals = excluded.totals
""")
SAVE_PERIOD: Final = Sql.write("""
    INSERT INTO mqlite_task_periods (span_ms, start_at, task_id, totals) VALUES (?, ?, ?, ?)
    ON CONFLICT (span_ms, start_at, task_id) DO UPDATE SET totals = excluded.totals
""")
SELECT_OLD_PERIODS: Final = Sql.skip_locked("""
    SELECT span_ms, start_at, task_id FROM mqlite_task_periods
     WHERE span_ms = ? AND start_at < ? LIMIT ?
""")
DELETE_PERIOD: Final = Sql.write(
    "DELETE FROM mqlite_task_periods WHERE span_ms = ? AND start_at = ? AND task_id = ?"
)
SELECT_IDLE_TASKS: Final = Sql.skip_locked("SELECT task_id FROM mqlite_tasks WHERE last_at < ?")
DELETE_TASK: Final = Sql.write("DELETE FROM mqlite_tasks WHERE task_id = ?")


class MinuteAttempts(NamedTuple):
    """How many attempts ended in a queue, in the minute that begins at `start`."""

    start: int
    queue: str
    succeeded: int
    failed: int


class DistinctTaskLimit:
    """Limits the number of distinct tasks. A task's name is a message's subject, which senders
    choose freely, so the number would otherwise be unbounded."""

    def __init__(self) -> None:
        self._known: set[TaskKey] = set()
        self._by_queue: Counter[str] = Counter()

    def assign_key(self, key: TaskKey) -> TaskKey:
        """Returns the key under which the task is counted: its own, or an `OTHER_TASKS_NAME` key once a limit
        is reached."""
        if key not in self._known:
            if self._by_queue[key[0]] >= MAX_TASKS_OF_QUEUE:
                key = key[0], OTHER_TASKS_NAME
            if key not in self._known and len(self._known) >= MAX_TASKS:
                key = OTHER_TASKS_NAME, OTHER_TASKS_NAME
            self.add(key)
        return key

    def add(self, key: TaskKey) -> None:
        """Registers a task without checking the limits."""
        self._by_queue[key[0]] += key not in self._known
        self._known.add(key)


def add_samples(samples: Sequence[TaskSample], now: int) -> OperationSteps[None]:
    """Adds samples to the totals, and to the current minute and hour."""
    yield Statement(LOCK_TASK_HISTORY, ("task history",))
    keys = [(each.queue[:MAX_TASK_CHARS], each.task[:MAX_TASK_CHARS]) for each in samples]
    totals = dict((yield Statement(SELECT_TOTALS_BY_ID, (json.dumps([*map(_task_id, keys)]),))))
    # Some tasks are new, so apply the limit on the number of tasks.
    if len(totals) < len({*keys}):
        limit = DistinctTaskLimit()
        for _, name, _ in (yield Statement(SELECT_NAMES)):
            limit.add(_parse_key(name))
        keys = [*map(limit.assign_key, keys)]
        totals = dict((yield Statement(SELECT_TOTALS_BY_ID, (json.dumps([*map(_task_id, keys)]),))))
    key_json_by_id = {_task_id(key): json.dumps(key) for key in keys}
    new_samples = {id_: TaskSample() for id_ in key_json_by_id}
    for key, sample in zip(keys, samples, strict=True):
        new_samples[_task_id(key)].add(sample)
    yield ExecuteMany(
        SAVE_TASK,
        [
            (id_, key_json_by_id[id_], now, now, sum_json)
            for id_, sum_json in _sums(totals, new_samples)
        ],
    )
    for span_ms in _RETENTION_MS:
        start = now - now % span_ms
        stored = dict(
            (yield Statement(SELECT_PERIOD, (span_ms, start, json.dumps([*new_samples]))))
        )
        yield ExecuteMany(
            SAVE_PERIOD, [(span_ms, start, *each) for each in _sums(stored, new_samples)]
        )


def _sums(
    stored: Mapping[str, str], new_samples: Mapping[str, TaskSample]
) -> list[tuple[str, str]]:
    """Adds the new samples to the stored sums, and returns each task id with its new sum as
    JSON."""
    rows = []
    for id_, sample in new_samples.items():
        total = _decode(stored[id_]) if id_ in stored else TaskSample()
        total.add(sample)
        histograms = [(each.buckets, each.sum_ms) for each in (total.waiting, total.running)]
        rows.append(
            (id_, msgspec.json.encode((total.succeeded, total.failed, *histograms)).decode())
        )
    return rows


_StoredHistogram = tuple[dict[int, int], int]
_decoder: Final = msgspec.json.Decoder(tuple[int, int, _StoredHistogram, _StoredHistogram])


def _decode(text: str) -> TaskSample:
    succeeded, failed, waiting, running = _decoder.decode(text)
    return TaskSample(
        succeeded=succeeded,
        failed=failed,
        waiting=TimeHistogram(*waiting),
        running=TimeHistogram(*running),
    )


def _task_id(key: TaskKey) -> str:
    return sha256(json.dumps(key).encode()).hexdigest()[:16]


def _parse_key(name: str) -> TaskKey:
    """Decodes the `name` column, a JSON array of queue and task."""
    queue, task = json.loads(name)
    return queue, task


@operation(read_only=True)
def recent(window_ms: int) -> OperationSteps[tuple[int, dict[TaskKey, tuple[TaskSample, int]]]]:
    """Sums up each task's samples over the last `window_ms`.

    The window is extended back to the start of a minute or hour. Returns the window's actual
    length, and for each task a pair of its sum and the time that the sum covers. That time is the
    task's age since its first sample, but at least a minute and at most the window's length.
    """
    now: int = yield GET_TIME
    span = _MINUTE if window_ms <= _RETENTION_MS[_MINUTE] else _HOUR
    start = (now - window_ms) // span * span
    task_rows, rows = yield Statement(SELECT_NAMES), Statement(SELECT_SINCE, (span, start))
    sums = {id_: TaskSample() for id_, _, _ in task_rows}
    for id_, sum_json in rows:
        if id_ in sums:
            sums[id_].add(_decode(sum_json))
    return now - start, {
        _parse_key(name): (sums[id_], min(now - start, max(now - first_at, _MINUTE)))
        for id_, name, first_at in task_rows
    }


def read_attempts_by_minute(start: int, now: int) -> OperationSteps[list[MinuteAttempts]]:
    """Returns the attempts per minute since `start`. If only an hour's sum is still stored, it is
    spread evenly over that hour's minutes."""
    # `minutes_from` is the start of the oldest hour whose minutes are all still stored. Earlier
    # hours are read as sums by hour. The last of those hours still has some of its minutes, so the
    # sums by minute are read from that hour on.
    minutes_from = now - now % _HOUR - _RETENTION_MS[_MINUTE] + _HOUR
    task_rows, hours, minutes = yield (
        Statement(SELECT_NAMES),
        Statement(SELECT_BETWEEN, (_HOUR, start - start % _HOUR, minutes_from)),
        Statement(SELECT_BETWEEN, (_MINUTE, minutes_from - _HOUR, now + _HOUR)),
    )
    queues = {id_: _parse_key(name)[0] for id_, name, _ in task_rows}
    # Both counters are keyed by a period's length, its start, and a queue name.
    succeeded: Counter[tuple[int, int, str]] = Counter()
    failed = succeeded.copy()
    for span, rows in ((_HOUR, hours), (_MINUTE, minutes)):
        for period_start, id_, sum_json in rows:
            sample, queue = _decode(sum_json), queues.get(id_, OTHER_TASKS_NAME)
            succeeded[span, period_start, queue] += sample.succeeded
            failed[span, period_start, queue] += sample.failed
            # An hour's sum includes its minutes, so subtract each minute that is counted by itself.
            # If that hour was not read, its entry turns negative and is treated as 0 below.
            if span == _MINUTE:
                succeeded[_HOUR, period_start - period_start % _HOUR, queue] -= sample.succeeded
                failed[_HOUR, period_start - period_start % _HOUR, queue] -= sample.failed
    result = []
    for key in succeeded:
        (span, period_start, queue), sums = key, (max(succeeded[key], 0), max(failed[key], 0))
        minute_count = span // _MINUTE
        for minute_index in range(minute_count if any(sums) else 0):
            # Adding `minute_index` spreads the remainder, so that the shares add up to the total.
            succeeded_share, failed_share = (
                (total + minute_index) // minute_count for total in sums
            )
            result.append(
                MinuteAttempts(
                    period_start + minute_index * _MINUTE, queue, succeeded_share, failed_share
                )
            )
    return result


@operation(read_only=True)
def totals() -> OperationSteps[list[TaskSample]]:
    """Returns each task's sum since it first ran, oldest task first."""
    samples = []
    for name, sum_json in (yield Statement(SELECT_TOTALS)):
        samples.append(total := _decode(sum_json))
        total.queue, total.task = _parse_key(name)
    return samples


@operation()
def forget_history(limit: int = MAX_PERIODS_PER_DELETE) -> OperationSteps[int]:
    """Deletes expired periods, and the tasks that have not run in any retained period. Returns the
    number of periods deleted."""
    now: int = yield GET_TIME
    *periods, idle = yield (
        *(
            Statement(SELECT_OLD_PERIODS, (span, now - span - retention_ms, limit))
            for span, retention_ms in _RETENTION_MS.items()
        ),
        Statement(SELECT_IDLE_TASKS, (now - _HOUR - MAX_STATS_WINDOW_MS,)),
    )
    if expired := [row for rows in periods for row in rows]:
        yield ExecuteMany(DELETE_PERIOD, expired)
    if idle:
        yield ExecuteMany(DELETE_TASK, idle)
    return len(expired)
