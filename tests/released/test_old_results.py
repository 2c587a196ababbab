"""A job with many large results resumes when its worker or its broker is of 0.8.0."""

from contextlib import ExitStack

import pytest

import mqlite
from released.test_older_workers import start
from released.test_reruns import responds
from support.external import free_port
from support.patience import PATIENCE_S, eventually
from tasks.test_proxies import working

pytestmark = pytest.mark.slow
PROGRAM = """
import mqlite
app = mqlite.App(url)

@app.task(name="flow", retries=0)
def flow():
    task = mqlite.current_task()
    results = [task.step(str(turn), format, turn, "50000") for turn in range(60)]
    task.checkpoint("seen", True)
    task.sleep("pause", 0.01)
    return [*map(int, results)]
"""


def declare(url, stack):
    exec(PROGRAM, names := {"url": url})
    stack.callback(names["app"].close)
    return names["app"]


def test_through_a_broker_of_0_8(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    with mqlite.open(path := str(tmp_path / "mq.db")) as mq:
        mq.create_queue("default")
    variables = {"MQLITE_DB": path, "MQLITE_TOKENS": "off"}
    with (
        start("0.8.0", tmp_path, variables, "-m", "mqlite", "serve", "--addr", address) as broker,
        mqlite.connect(f"http://{address}") as old,
        ExitStack() as stack,
    ):
        stack.callback(broker.terminate)
        eventually(lambda: responds(old))
        app = declare(f"http://{address}", stack)
        job = app.tasks["flow"].enqueue()
        stack.enter_context(working(app, app))
        assert job.result(PATIENCE_S) == [*range(60)]


def test_in_a_worker_of_0_8(tmp_path):
    with (
        mqlite.open(tmp_path / "mq.db") as mq,
        mq.serving(tokens="off") as url,
        ExitStack() as stack,
    ):
        job = declare(url, stack).tasks["flow"].enqueue()
        program = f"url = {url!r}{PROGRAM}app.run()"
        worker = stack.enter_context(start("0.8.0", tmp_path, {}, "-c", program))
        stack.callback(worker.terminate)
        assert job.result(PATIENCE_S) == [*range(60)]
