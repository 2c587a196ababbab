"""The benchmarks that use the engine's statements and tables still fit them. Nothing is timed."""

import subprocess
import sys
from pathlib import Path

import pytest

CHECK = """
import sqlite3, sys, mqlite
from bench import in_process, rest

in_process.check_fair()
mqlite.open(sys.argv[1]).close()
database = sqlite3.connect(sys.argv[1])
for sql in rest.RETAINED:
    database.execute(f"EXPLAIN {rest._NUMBERS}{sql}", {"now": 0})
"""


@pytest.mark.slow
def test_the_benchmarks_statements_match_the_engine(tmp_path):
    command = [sys.executable, "-c", CHECK, tmp_path / "mq.db"]
    subprocess.run(command, cwd=Path(__file__).parents[1], check=True)
