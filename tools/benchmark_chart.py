"""Draws docs/pictures/ratios.svg from the tables of docs/benchmarks.md.

Run it after you change a table: python tools/benchmark_chart.py
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from html import escape
from pathlib import Path

DOCS = Path(__file__).resolve().parent.parent / "docs"
CHART = DOCS / "pictures/ratios.svg"

Ratios = dict[str, float]
"""For each label, how many times as fast as its peer mqlite is."""

MESSAGE_ROWS = {
    "One sender": "One sender",
    "64 senders": "64 senders",
    "Sending batches": "Sending in batches of 100",
    "Consuming batches": "Consuming in batches of 100",
    "10 subscribers": "Deliveries to 10 subscribers, with the sending",
    "Ordered groups": "64 ordered groups, 1 ms for each message",
    "Median latency": "Latency in ms at 100 a second, median",
}
TASK_COLUMNS = {
    "Single enqueues": "Single enqueues/s",
    "Bulk enqueues": "In bulk",
    "Draining": "Drain/s",
    "Median latency": "Latency, median / 99th percentile, ms",
}
FLUSHED_MESSAGE_ROWS = {
    label: row
    for label, row in MESSAGE_ROWS.items()
    if label not in ("10 subscribers", "Ordered groups")
}
FLUSHED_TASK_COLUMNS = TASK_COLUMNS | {"Median latency": "Latency, median, ms"}
STEP_ROWS = {
    "SQLite, 8 jobs": "SQLite, 8 jobs at a time, 10 steps each",
    "PostgreSQL, 8 jobs": "PostgreSQL, 8 jobs at a time",
}
CELERY_COLUMNS = {"Enqueues": "Enqueues a second", "Draining": "Drain a second"}

COLUMN_WIDTH, ROW_HEIGHT, TOP = 400, 20, 44
LABEL_END, AXIS, PIXELS_PER_DOUBLING = 150, 270, 26
WIN, LOSS = "#2f5bd8", "#c2410c"


def read_table(heading: str) -> dict[tuple[str, str], float]:
    """Returns the first number of each cell in the section's first table, by row and column."""
    section = (DOCS / "benchmarks.md").read_text("utf-8").split(f"## {heading}\n")[1]
    lines = re.split(r"\n\n", section[section.index("\n| ") + 1 :])[0].splitlines()
    columns, _, *rows = ([cell.strip(" *") for cell in line[1:-1].split("|")] for line in lines)
    return {
        (row[0], column): float(number[0].replace(",", ""))
        for row in rows
        for column, cell in zip(columns[1:], row[1:], strict=True)
        if (number := re.match(r"[\d,.]+", cell))
    }


def compare(heading: str, ours: str, peer: str, measures: dict[str, str]) -> Ratios:
    """The sides may be the table's columns or its rows. A peer's name may omit its version."""
    table = read_table(heading)
    table |= {(column, row): number for (row, column), number in table.items()}

    def figure(side: str, measure: str) -> float:
        [number] = (
            number
            for (name, other), number in table.items()
            if other == measure and re.sub(r" \d[\d.]*", "", name) == side
        )
        return number

    ratios = {}
    for label, measure in measures.items():
        ratio = figure(ours, measure) / figure(peer, measure)
        ratios[label] = 1 / ratio if measure.startswith("Latency") else ratio
    return ratios


def read_ratios() -> list[dict[str, Ratios]]:
    """Returns the chart's two columns. Each has groups of bars under their titles."""
    messages = "Messages, compared with other brokers"
    tasks = "Tasks, compared with other Python queues"
    broker, file, postgres = "mqlite, broker", "mqlite, SQLite", "mqlite, PostgreSQL"
    return [
        {
            "Broker against JetStream, with flushes": compare(
                "With flushes", broker, "JetStream", FLUSHED_MESSAGE_ROWS
            ),
            "Broker against JetStream": compare(messages, broker, "JetStream", MESSAGE_ROWS),
            "Broker against RabbitMQ": compare(messages, broker, "RabbitMQ", MESSAGE_ROWS),
            "PostgreSQL against pgmq": compare(messages, postgres, "pgmq", MESSAGE_ROWS),
        },
        {
            "Tasks against huey on Redis, with flushes": compare(
                "Tasks with flushes", file, "huey, Redis", FLUSHED_TASK_COLUMNS
            ),
            "Tasks on SQLite against huey on SQLite": compare(
                tasks, file, "huey, SQLite", TASK_COLUMNS
            ),
            "Tasks on SQLite against huey on Redis": compare(
                tasks, file, "huey, Redis", TASK_COLUMNS
            ),
            "Tasks on PostgreSQL against pgqueuer": compare(
                tasks, postgres, "pgqueuer", TASK_COLUMNS
            ),
            "Steps against DBOS": compare("Steps", "mqlite", "DBOS", STEP_ROWS),
            "Celery on SQLite against Redis": compare("Celery", file, "Redis", CELERY_COLUMNS),
        },
    ]


def format_ratio(ratio: float) -> str:
    return f"{ratio:.{2 if ratio < 1 else 1 if ratio < 10 else 0}f}"


def draw_bar(label: str, ratio: float, y: int) -> Iterator[str]:
    """The scale is logarithmic, so that half the speed looks as far from 1 as twice the speed."""
    length = math.log2(ratio) * PIXELS_PER_DOUBLING
    yield f'<text x="{LABEL_END}" y="{y}" text-anchor="end">{escape(label)}</text>'
    yield (
        f'<rect x="{AXIS + min(0, length):.1f}" y="{y - 11}" width="{abs(length):.1f}" height="14"'
        f' fill="{WIN if ratio >= 1 else LOSS}"/>'
    )
    # The number stands on the bar's empty side, where there is always space.
    x, anchor = (AXIS - 6, "end") if ratio >= 1 else (AXIS + 6, "start")
    yield f'<text x="{x}" y="{y}" text-anchor="{anchor}">{format_ratio(ratio)}</text>'


def draw_column(groups: dict[str, Ratios]) -> Iterator[str]:
    y = TOP
    for title, ratios in groups.items():
        y += ROW_HEIGHT
        yield f'<text x="12" y="{y}" font-weight="bold">{escape(title)}</text>'
        yield f'<path d="M{AXIS} {y + 6}v{len(ratios) * ROW_HEIGHT}" stroke="#57606a"/>'
        for label, ratio in ratios.items():
            y += ROW_HEIGHT
            yield from draw_bar(label, ratio, y)
        y += ROW_HEIGHT // 2


def draw() -> str:
    columns = read_ratios()
    rows = max(sum(len(ratios) + 1.5 for ratios in groups.values()) for groups in columns)
    width, height = COLUMN_WIDTH * len(columns), TOP + round(rows * ROW_HEIGHT) + 6
    title = "mqlite's speed as a multiple of each peer's"
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}"'
        f' height="{height}" font-family="Helvetica, Arial, sans-serif" font-size="13"'
        ' fill="#1f2328">',
        f"<title>{title}</title>",
        '<rect width="100%" height="100%" fill="#fff"/>',
        f'<text x="12" y="26" font-size="15"><tspan font-weight="bold">{title}.</tspan>'
        " Bars to the right are faster, on a logarithmic scale.</text>",
    ]
    for number, groups in enumerate(columns):
        lines += [
            f'<g transform="translate({number * COLUMN_WIDTH})">',
            *draw_column(groups),
            "</g>",
        ]
    return "\n".join([*lines, "</svg>\n"])


if __name__ == "__main__":
    CHART.write_text(draw(), "utf-8")
