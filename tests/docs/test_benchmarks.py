"""The chart and the README's ratios come from the tables of the benchmarks."""

import re
import runpy

import pytest

from . import pages

chart = runpy.run_path(str(pages.ROOT / "tools/benchmark_chart.py"))
MESSAGES = ["64 senders", "Consuming batches"]
TASKS = ["Single enqueues", "Draining"]


def test_the_chart_is_up_to_date():
    assert chart["draw"]() == pages.text("docs/pictures/ratios.svg"), "run tools/benchmark_chart.py"


def test_more_messages_and_a_shorter_latency_are_both_wins(tmp_path, monkeypatch):
    (tmp_path / "benchmarks.md").write_text(
        "## Peers\n\nThe method.\n\n| | **ours** | peer 2.15 |\n|---|---|---|\n"
        "| Sends | 3,000 (2,000-4,000) | 1,500 |\n| Latency | 0.5 / 9 | 2.0 / 3 |\n\nA remark.\n"
    )
    monkeypatch.setitem(chart["compare"].__globals__, "DOCS", tmp_path)
    ratios = chart["compare"]("Peers", "ours", "peer", {"a": "Sends", "b": "Latency"})
    assert ratios == {"a": 2, "b": 4}


@pytest.mark.parametrize(
    ("peer", "group", "labels"),
    [
        ("JetStream", "Broker against JetStream, with flushes", MESSAGES),
        ("huey", "Tasks against huey on Redis, with flushes", TASKS),
        ("pgqueuer", "Tasks on PostgreSQL against pgqueuer", TASKS),
        ("Without flushes: JetStream", "Broker against JetStream", MESSAGES),
        ("Without flushes: RabbitMQ", "Broker against RabbitMQ", MESSAGES),
    ],
)
def test_the_readme_has_the_charts_ratios(peer, group, labels):
    messages, tasks = chart["read_ratios"]()
    ratios = (messages | tasks)[group]
    section = pages.section("README.md", "Performance")
    [row] = (line for line in section.splitlines() if line.startswith(f"| {peer}"))
    expected = [chart["format_ratio"](ratios[label]) for label in [*labels, "Median latency"]]
    assert re.findall(r"[\d.]+", row) == expected
