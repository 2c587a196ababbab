"""The supervisor learns that a handler in a child process has canceled its own message."""

import subprocess
import sys

import pytest

import mqlite
from support.patience import PATIENCE_S

pytestmark = pytest.mark.slow
SHOP = """
import mqlite

workers = mqlite.Workers()

@workers.worker("plain")
def handle(message):
    message.mq.cancel(message.queue, message.seq_number, force=True)

@workers.worker("batch", batch=2)
async def handle_batch(messages):
    await messages[0].mq.cancel("batch", messages[0].seq_number, force=True)
"""


def test_the_worker_reports_no_lost_lease(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    with mqlite.open(tmp_path / "mq.db") as mq:
        for queue in "plain", "batch":
            mq.create_queue(queue)
            mq.send_batch(queue, ["a", "b"])
    command = [sys.executable, "-m", "mqlite", "worker", "shop", "--db=mq.db", "--until-empty"]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE_S)
    assert sorted(ran.stdout.splitlines()) == ["batch: completed=1 canceled=1", "plain: canceled=2"]
    assert "lease lost" not in ran.stderr
