"""An erasure from a task works with a broker of 0.7.0 as it did in that release."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

import mqlite
from released.test_reasons import environment_of_0_7
from released.test_rollback import is_listening
from support.external import free_port
from support.patience import eventually


@pytest.mark.slow
def test_a_broker_of_0_7_causes_a_warning_and_accepts_heartbeats(tmp_path):
    address = f"127.0.0.1:{(port := free_port())}"
    command = [
        sys.executable,
        "-m",
        "mqlite",
        "serve",
        "--db",
        tmp_path / "mq.db",
        "--addr",
        address,
    ]
    workers, results = mqlite.Workers(), []

    @workers.subscriber("accounts", "closing")
    def close(message):
        eventually(lambda: any(each.running for each in mq.list_workers()))
        results.append(mq.erase(properties={"tenant": "acme"}))

    with subprocess.Popen(command, env=environment_of_0_7()) as broker, ExitStack() as stack:
        stack.callback(broker.kill)
        eventually(lambda: is_listening(port))
        mq = stack.enter_context(mqlite.connect(f"http://{address}"))
        workers.prepare(mq)
        mq.publish("accounts")
        mq.create_queue("mail")
        mq.send("mail", properties={"tenant": "acme"})
        with pytest.warns(UserWarning, match=r"older than 0\.8"), workers.background(mq):
            eventually(lambda: results)
    assert (results[0].count, results[0].left) == (1, ())
