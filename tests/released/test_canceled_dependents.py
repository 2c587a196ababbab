"""The upgrade finds the predecessors that 0.13.0 has named only in its jobs' errors."""

import os
import subprocess
import sys

import pytest

import mqlite
from released import recordings
from released.history import source_of
from support import postgres
from support.patience import PATIENCE_S

pytestmark = pytest.mark.slow

CHAINS = """
import sys
import mqlite

with mqlite.open(sys.argv[1]) as mq:
    mq.create_queue("q")
    for first, second in ("bäd, which was canceled", "a"), ("x", "b"):
        mq.enqueue_batch(mqlite.chain(mqlite.job("q", id=first), mqlite.job("q", id=second)))
    mq.receive("q")[0].reject()
    mq.cancel_job("x", reason="it comes after lunch")
"""


@pytest.mark.parametrize("store", ["file", "postgres"])
def test_each_canceled_dependent_names_its_cause(store, tmp_path):
    url = postgres.fresh_schema() if store == "postgres" else str(tmp_path / "mq.db")
    environment = os.environ | {"PYTHONPATH": str(source_of("0.13.0"))}
    command = [sys.executable, "-c", CHAINS, url]
    subprocess.run(command, env=environment, check=True, timeout=PATIENCE_S)
    recordings.migrate(url)
    with mqlite.open(url) as mq:
        jobs = mq.list_jobs(state="canceled")
    assert {job.id: (job.canceled_after, job.canceled_after_failure) for job in jobs} == {
        "a": ("bäd, which was canceled", True),
        "b": ("x", False),
        "x": ("", False),
    }
