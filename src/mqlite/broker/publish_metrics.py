"""The metrics of this process's publish buffer and database listener, for `/metrics`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from mqlite.broker.exposition import counter, gauge, histogram

if TYPE_CHECKING:
    from mqlite.embedded.core import OpenDatabase


def render_metric_families(core: OpenDatabase) -> Iterator[list[str]]:
    buffer = core.publish_buffer
    meter = buffer.meter
    for name, text, value in (
        ("messages", "Accepted messages that are not written yet.", buffer.pending_messages),
        ("bytes", "Size of the accepted messages that are not written yet.", buffer.pending_bytes),
        ("healthy", "0 while the buffer retries a write, else 1.", meter.healthy),
        ("lag_seconds", "Age of the oldest message being written; 0 if none.", meter.lag_seconds),
    ):
        yield gauge(f"mqlite_publish_buffer_{name}", text, (), [((), value)])
    yield counter(
        "mqlite_publish_buffer_events_total",
        "Messages published without waiting, by what became of them.",
        ("result",),
        [((result,), count) for result, count in meter.message_counts.items()],
    )
    yield counter(
        "mqlite_publish_buffer_flushes_total",
        "Attempts to write a batch of the buffer, by result.",
        ("result",),
        [((result,), count) for result, count in meter.flush_counts.items()],
    )
    for name, text, measured in (
        ("size", "Messages in an attempt to write a batch.", meter.batch_sizes),
        ("duration_seconds", "Duration of an attempt to write a batch.", meter.flush_durations),
    ):
        yield histogram(
            f"mqlite_publish_buffer_flush_{name}", text, (), [((), measured.snapshot())]
        )
    if (healthy := getattr(core.store, "listener_healthy", None)) is not None:
        yield gauge(
            "mqlite_storage_listener_healthy",
            "0 while a connection for PostgreSQL's notifications cannot be opened, else 1.",
            (),
            [((), healthy)],
        )
