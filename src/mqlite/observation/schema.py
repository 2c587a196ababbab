"""The structure of an observation (a metrics snapshot), which is the same in process, over HTTP and
on the command line.

Field names match the JSON. Times are epoch milliseconds, durations are seconds, and sizes are
bytes. Counters start at zero when the database is opened. An unavailable value is None, never zero.

`vocabulary` lists the label values. They are typed as `str`, because a newer broker may send
others. Only the two `state` fields are closed sets, since they determine which other fields must be
present.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from mqlite.observation.vocabulary import CollectionState, HttpState

Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Millis = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
Seconds = Annotated[float, msgspec.Meta(ge=0)]


class Part(msgspec.Struct, omit_defaults=True):
    """The base class of all parts of an observation. A field without a default is required."""


class Bucket(Part):
    """A cumulative bucket: the number of durations of at most `le` seconds."""

    le: Seconds
    count: Count


class Histogram(Part):
    """Durations in ascending cumulative buckets. `count` includes those above the last bound, and
    `sum` is in seconds."""

    buckets: list[Bucket]
    count: Count
    sum: Seconds


class CollectionStatus(Part):
    """The outcome of counting the queues' messages. `last_success_at_ms` is 0 before the first
    success, and `error_code` is empty if the state is `available`."""

    state: CollectionState
    last_success_at_ms: Millis
    duration_seconds: Seconds
    error_code: str


class QueueGauges(Part):
    """The message counts of one queue or subscription; `kind` says which it is.

    `unexpected` counts rows in an unknown state, and `retained` is the total. The age is the time
    since the oldest active or locked message was first enqueued, or 0 if there is none.
    """

    queue: str
    kind: str
    active: Count
    locked: Count
    deferred: Count
    scheduled: Count
    dead_lettered: Count
    unexpected: Count
    retained: Count
    oldest_message_age_seconds: Seconds


class Runtime(Part):
    """The state of the database.

    `ping_seconds` is None if a read failed. The sizes are None if there is no local file or it is
    inaccessible. `file_in_place` is false once the file was deleted, moved or replaced.
    `sends_refused` is true while the remaining disk space is reserved for consumers. The Go version
    of mqlite lacks these two fields, `wal_size_bytes` and `free_pages`.
    """

    schema_version: str
    read_available: bool
    ping_seconds: Seconds | None
    db_size_available: bool
    db_size_bytes: Count | None
    wal_size_bytes: Count | None
    free_pages: Count | None
    file_in_place: bool = True
    sends_refused: bool = False


class MessageEvents(Part):
    """The count of one message event in one queue; see `vocabulary.MESSAGE_EVENTS`."""

    queue: str
    event: str
    count: Count


class ErrorDetail(Part):
    """A description of a failure, without any of the error's own text.

    `step` is the operation that failed. Failures of the same kind have the same `fingerprint`.
    `sqlite_code` is SQLite's name for the error, and `http_status` is a database server's response
    status; each is None if it does not apply.
    """

    at_ms: Millis
    step: str
    category: str
    explanation: str
    fingerprint: str
    sqlite_code: str | None = None
    http_status: int | None = None


class StorageOperation(Part):
    """The statistics of engine operations with the same kind and outcome. `last_error` describes
    the latest one, if they failed."""

    operation: str
    outcome: str
    error_code: str
    count: Count
    retries: Count
    duration_seconds: Histogram
    last_error: ErrorDetail | None = None


class Pool(Part):
    """The database connections, and the waits for the writer connection."""

    max_open: Count
    open: Count
    in_use: Count
    idle: Count
    waits: Count
    wait_duration_seconds: Seconds


class Storage(Part):
    """The storage metrics. `operations` lists every possible outcome, even if its count is zero."""

    operations: list[StorageOperation]
    pool: Pool


class PassCounts(Part):
    """The number of a maintenance task's runs, by outcome."""

    success: Count
    error: Count
    interrupted: Count


class Diagnostics(Part):
    """The health of a maintenance task: its latest outcome, its consecutive failures, when it last
    recovered from failures (0 for never), and its latest failed steps, oldest first."""

    outcome: str
    last_run_at_ms: Millis
    consecutive_failures: Count
    recovered_at_ms: Millis
    failures: Annotated[list[ErrorDetail], msgspec.Meta(max_length=8)]


class MaintenanceTask(Part):
    """The statistics of one maintenance task.

    `enabled` says whether it runs automatically. `lag_seconds` is how long its earliest due work
    has been waiting, or None if that is unknown or does not apply. The Go version of mqlite lacks
    that field.
    """

    task: str
    enabled: bool
    runs: PassCounts
    duration_seconds: Histogram
    last_success_at_ms: Millis
    lag_seconds: Seconds | None
    diagnostics: Diagnostics | None = None


class FilterFailures(Part):
    """Messages that a subscription did not get because its filter failed."""

    stage: str
    count: Count


class Requests(Part):
    """The requests to one operation that had the same response code (`ok`, or an error code). The
    duration is their total, including authentication."""

    rpc: str
    code: str
    count: Count
    duration_seconds: Seconds


class HandlerDuration(Part):
    """An operation's durations from authentication to the response, including long polls."""

    rpc: str
    duration_seconds: Histogram


class Authentication(Part):
    """The number of requests with one authentication outcome."""

    outcome: str
    count: Count


class Http(Part):
    """The broker's request metrics. Without a broker, `state` is `not_applicable` and the lists are
    empty."""

    state: HttpState
    requests: list[Requests]
    handlers: list[HandlerDuration]
    authentication: list[Authentication]


class Observation(Part):
    """A metrics snapshot. The queue gauges share one read and one time, `sampled_at_ms`; `queues`
    is None if that read failed. A read that takes over a second continues in a new database
    snapshot."""

    sampled_at_ms: Millis
    started_at_ms: Millis
    backend: str
    version: str
    access: str
    collection: CollectionStatus
    queue_count: Count
    subscription_count: Count
    queues: list[QueueGauges] | None
    runtime: Runtime
    messages: list[MessageEvents]
    storage: Storage
    maintenance: list[MaintenanceTask]
    filters: list[FilterFailures]
    http: Http


class Samples(Part):
    """A history of statistics in columns, oldest first, with one sample per `interval_ms` at the
    times in `at_ms`.

    The columns from `enqueued` to `dead_lettered` count events in all processes since the previous
    sample. `failed` counts abandoned and rejected messages and expired leases.

    The remaining columns are None where the value is unknown. They hold the number of messages in
    each state, the age of the oldest active or locked message, and the average duration of a write
    since the previous sample.
    """

    interval_ms: Millis
    at_ms: list[Millis]
    enqueued: list[Count]
    delivered: list[Count]
    completed: list[Count]
    failed: list[Count]
    dead_lettered: list[Count]
    active: list[Count | None]
    locked: list[Count | None]
    scheduled: list[Count | None]
    deferred: list[Count | None]
    dead_letters: list[Count | None]
    oldest_message_age_ms: list[Count | None]
    write_ms: list[Seconds | None]


NO_HTTP = Http(state="not_applicable", requests=[], handlers=[], authentication=[])
