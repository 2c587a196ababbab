"""Formats the metrics of this process's publish buffer and PostgreSQL listener, for `/metrics`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from mqlite.broker.exposition import counter, histogram, unlabeled_gauge

if TYPE_CHECKING:
    from mqlite.embedded.core import OpenDatabase
    from mqlite.engine.messages.dropped import Drop


def format_metric_families(core: OpenDatabase, drops: list[Drop] | None) -> Iterator[list[str]]:
    """Yields the lines of each metric in Prometheus's text format. `drops` is None if the database
    could not be read."""
    if drops is not None:
        yield unlabeled_gauge(
            "mqlite_publish_last_drop_timestamp_seconds",
            "When any process last dropped an accepted message; 0 if none did for a day.",
            drops[-1].last_at_ms / 1000 if drops else 0,
        )
    buffer = core.publish_buffer
    meter = buffer.meter
    for name, help_text, value in (
        ("messages", "Accepted messages that are not written yet.", buffer.pending_messages),
        ("bytes", "Size of the accepted messages that are not written yet.", buffer.pending_bytes),
        ("healthy", "0 while the buffer retries a write, else 1.", meter.healthy),
        ("lag_seconds", "Age of the oldest message being written; 0 if none.", meter.lag_seconds),
    ):
        yield unlabeled_gauge(f"mqlite_publish_buffer_{name}", help_text, value)
    # Each sample is a pair: the values of its labels, and its own value.
    yield counter(
        "mqlite_publish_buffer_events_total",
        "Messages published without waiting, by what became of them.",
        labels=("result",),
        samples=[((result,), count) for result, count in meter.message_counts.items()],
    )
    yield counter(
        "mqlite_publish_buffer_flushes_total",
        "Attempts to write a batch of the buffer, by result.",
        labels=("result",),
        samples=[((result,), count) for result, count in meter.flush_counts.items()],
    )
    for name, help_text, distribution in (
        ("size", "Messages in an attempt to write a batch.", meter.batch_sizes),
        ("duration_seconds", "Duration of an attempt to write a batch.", meter.flush_durations),
    ):
        yield histogram(
            f"mqlite_publish_buffer_flush_{name}",
            help_text,
            labels=(),
            samples=[((), distribution.snapshot())],
        )
    listener_healthy = getattr(core.store, "listener_healthy", None)  # Only PostgreSQL has one.
    if listener_healthy is not None:
        yield unlabeled_gauge(
            "mqlite_storage_listener_healthy",
            "0 while a connection for PostgreSQL's notifications cannot be opened, else 1.",
            listener_healthy,
        )
