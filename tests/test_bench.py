"""The benchmarks still fit the engine, and notice wrong deliveries. Nothing is timed."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from support import postgres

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


MESSAGES = """
import sys
from bench.message_peers import measures
from bench.message_peers.clients import BODY_BYTES, encode, event, ours
from bench.message_peers.ledger import WrongDelivery
from bench.message_peers.servers import Server

server = Server("ours", sys.argv[1], "")
"""
EVERY_MEASUREMENT = """
assert len(encode(event(0))) == len(encode(event(12345))) == BODY_BYTES
for kind, measure in measures.MEASURES.items():
    figures = measures.run(kind, server, scale=0.02)
    assert len(figures) == len(measure.rows) and min(figures) > 0, kind
"""
REORDERING_SENDER = """
async def send_batch(self, route, events, send=ours.Client.send_batch):
    await send(self, route, events[::-1])

ours.Client.send_batch = send_batch
try:
    measures.run("batches", server, scale=0.002)
except WrongDelivery as error:
    print(error)
"""


def run_messages(script, *arguments):
    pytest.importorskip("uvloop")
    command = [sys.executable, "-c", MESSAGES + script, *arguments]
    return subprocess.check_output(command, cwd=Path(__file__).parents[1], text=True)


@pytest.mark.slow
def test_a_file_runs_every_measurement_of_messages(tmp_path):
    run_messages(EVERY_MEASUREMENT, tmp_path / "mq.db")


@pytest.mark.slow
def test_a_wrong_delivery_fails_its_measurement(tmp_path):
    output = run_messages(REORDERING_SENDER, tmp_path / "mq.db")
    assert output.strip() == "reordered: message 0 came after 1"


@pytest.mark.slow
def test_the_benchmark_of_broadcasts_runs_on_a_file():
    options = ["--only", "file", "--rounds", "1", "--seconds", "0.1"]
    command = [sys.executable, "-m", "bench.broadcasts", *options]
    assert "| file |" in subprocess.check_output(command, cwd=Path(__file__).parents[1], text=True)


@pytest.mark.parametrize(
    ("received", "fault"),
    [
        ([0, 1, 3], "missing: 1 of 4, first message 2"),
        ([0, 1, 1, 2, 3], "repeated: 1 of 4, first message 1"),
        ([0, 1, 2, 3, 4], "never sent: 1 of 4, first message 4"),
        ([2, 1, 0, 3], "reordered: message 0 came after 2"),
    ],
)
def test_the_ledger_names_each_wrong_delivery(received, fault):
    # Importing `bench` would change this process's PYTHONPATH.
    ledger = runpy.run_path(str(Path(__file__).parents[1] / "bench/message_peers/ledger.py"))
    ledger["verify"]([1, 3, 0, 2], 4, lanes=2)
    with pytest.raises(ledger["WrongDelivery"], match=fault):
        ledger["verify"](received, 4, lanes=2)


@pytest.mark.slow
def test_the_benchmark_of_channels_loses_nothing_in_a_restart():
    postgres.server()  # This skips the test if PostgreSQL is missing.
    program = "from bench import channels; del channels.LOADS[1000]; channels.compare(['mqlite'], 1, 0.01)"
    command = [sys.executable, "-c", program]
    output = subprocess.check_output(command, cwd=Path(__file__).parents[1], text=True)
    assert "that reach both | 200 |" in output
    assert "that were closed | 0 |" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "row"),
    [
        ("bench.round_trips --delay 1 -- PostgreSQL", "| A gather of 100 |"),
        ("bench.mixed --rounds 1 --scale 0.02 --stores file -- app", "| app, file | all at once |"),
    ],
)
def test_a_benchmark_prints_its_table(arguments, row):
    pytest.importorskip("psutil")
    command = [sys.executable, "-m", *arguments.split()]
    assert row in subprocess.check_output(command, cwd=Path(__file__).parents[1], text=True)
