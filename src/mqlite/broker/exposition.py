"""Formats metrics in the Prometheus text format, version 0.0.4.

Prometheus calls all the lines of one metric a family. This module uses no library because speed
matters: a scrape has thousands of lines, and formatting them holds the GIL, which delays sends in
the same process.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from time import sleep
from typing import Final

from mqlite.observation.schema import Histogram

CONTENT_TYPE: Final = b"text/plain; version=0.0.4; charset=utf-8"

SAMPLES_PER_PAUSE: Final = 1_000
"""Formatting pauses after this many samples, so that other threads can run. Without the pause, a
scrape of 10,000 queues reduced that second's sends by a third."""

_PAUSE_S: Final = 0.00005
"""The length of that pause. A sleep of zero would return before another thread wakes."""

Labels = Sequence[str]
LabelledValues = Sequence[tuple[Labels, float]]


def gauge(name: str, help_text: str, labels: Labels, samples: LabelledValues) -> list[str]:
    """Returns the lines of a gauge family. `help_text` is its one-line help, `labels` are the label
    names, and each sample is a pair of label values and a number.

    Sleeps after every `SAMPLES_PER_PAUSE` samples, so do not call it on an event loop.
    """
    return [*_header_lines("gauge", name, help_text), *_sample_lines(name, labels, samples)]


def unlabeled_gauge(name: str, help_text: str, value: float) -> list[str]:
    return gauge(name, help_text, labels=(), samples=[((), value)])


def counter(name: str, help_text: str, labels: Labels, samples: LabelledValues) -> list[str]:
    """Like `gauge`, but for a counter, whose name ends in `_total`."""
    return [*_header_lines("counter", name, help_text), *_sample_lines(name, labels, samples)]


def histogram(
    name: str, help_text: str, labels: Labels, samples: Iterable[tuple[Labels, Histogram]]
) -> list[str]:
    """Returns the lines of a histogram family. The arguments are like those of `gauge`."""
    lines = _header_lines("histogram", name, help_text)
    pattern = _label_format(labels)
    for values, distribution in samples:
        label_text = pattern % tuple(map(_escaped, values))
        labels_before_le = f"{label_text}," if label_text else ""
        braced_labels = f"{{{label_text}}}" if label_text else ""
        lines += [
            f'{name}_bucket{{{labels_before_le}le="{bucket.le:g}"}} {bucket.count}'
            for bucket in distribution.buckets
        ]
        lines += [
            f'{name}_bucket{{{labels_before_le}le="+Inf"}} {distribution.count}',
            f"{name}_count{braced_labels} {distribution.count}",
            f"{name}_sum{braced_labels} {distribution.sum}",
        ]
    return lines


def encode_families(families: Iterable[list[str]]) -> bytes:
    """Joins the families into a response body."""
    return ("\n".join([line for lines in families for line in lines]) + "\n").encode()


def _header_lines(kind: str, name: str, help_text: str) -> list[str]:
    return [f"# HELP {name} {help_text}", f"# TYPE {name} {kind}"]


def _sample_lines(name: str, labels: Labels, samples: LabelledValues) -> list[str]:
    # One format string serves all samples, because thousands of queues produce hundreds of
    # thousands of them.
    pattern = f"{name}{{{_label_format(labels)}}} %s" if labels else f"{name} %s"
    lines: list[str] = []
    for start in range(0, len(samples), SAMPLES_PER_PAUSE):
        if start:
            sleep(_PAUSE_S)
        # The unary plus turns a bool into 0 or 1.
        lines += [
            pattern % (*map(_escaped, values), +value)
            for values, value in samples[start : start + SAMPLES_PER_PAUSE]
        ]
    return lines


def _label_format(labels: Labels) -> str:
    return ",".join(f'{label}="%s"' for label in labels)


@lru_cache(4096)
def _escaped(value: str) -> str:
    return value.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
