"""`create_queue` between this version and releases that know neither `update` nor its warning."""

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

import mqlite
from released.test_rollback import is_listening, source_of
from support.external import free_port
from support.patience import PATIENCE_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("release", ["0.5.0", "0.10.0"])]


def environment_of(release):
    return os.environ | {"PYTHONPATH": str(source_of(release)), "MQLITE_TOKENS": "off"}


def test_a_released_broker_keeps_an_existing_queue(release, tmp_path):
    port = free_port()
    arguments = ["serve", "--db", tmp_path / "mq.db", "--addr", f"127.0.0.1:{port}"]
    command = [sys.executable, "-m", "mqlite", *arguments]
    with subprocess.Popen(command, env=environment_of(release)) as broker, ExitStack() as stack:
        stack.callback(broker.kill)
        eventually(lambda: is_listening(port))
        mq = stack.enter_context(mqlite.connect(f"http://127.0.0.1:{port}"))
        for attempts in 3, 4:
            mq.create_queue("audit", max_delivery_count=attempts, update=False)
            assert mq.list_queues()[0].config.max_delivery_count == 3
        mq.create_queue("audit")
        assert mq.list_queues()[0].config == mqlite.QueueConfig()


def test_a_released_client_gets_no_advice_that_it_cannot_follow(release, tmp_path):
    program = "import sys, mqlite; assert mqlite.connect(sys.argv[1]).create_queue('audit') is None"
    with mqlite.open(tmp_path / "mq.db") as mq, mq.serving(tokens="off") as url:
        mq.create_queue("audit", max_delivery_count=3)
        command = [sys.executable, "-c", program, url]
        client = subprocess.run(
            command, env=environment_of(release), capture_output=True, timeout=PATIENCE_S
        )
        assert (client.returncode, client.stderr) == (0, b"")
        assert mq.list_queues()[0].config == mqlite.QueueConfig()
