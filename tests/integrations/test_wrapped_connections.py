"""Tracing tools patch the drivers for a whole process, so the application runs in its own."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from support import postgres


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tracer", "store"),
    [("opentelemetry", "file"), ("opentelemetry", "postgres"), ("proxy", "postgres")],
)
def test_traced_connections_can_be_joined_and_an_idle_queue_leaves_no_spans(
    tmp_path: Path, tracer: str, store: str
) -> None:
    database = str(tmp_path / "app.db") if store == "file" else postgres.fresh_schema()
    command = [sys.executable, "-m", "integrations.traced_app", tracer, database]
    found = json.loads(subprocess.check_output(command, cwd=Path(__file__).parents[1]))
    assert list(found["sent"].values()) == [[2, 1]] * 5
    assert found["own spans"] > 0
    assert found["idle spans"] == []
