"""This version's `mqlite redrive`, through the brokers of earlier releases."""

import subprocess
from contextlib import ExitStack

import pytest

import mqlite
from client import stub
from mqlite.cli import main
from released import history
from released.test_older_workers import start
from released.test_rollback import is_listening
from support.external import free_port
from support.patience import eventually
from support.redrives import FailingAgain, add_dead_letters

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", history.COMPATIBLE)
def test_each_dead_letter_is_moved_once(release, tmp_path, monkeypatch):
    monkeypatch.setattr("mqlite.cli.deadletters.MESSAGES_PER_CHUNK", 4)
    port = free_port()
    variables = {"MQLITE_TOKENS": "off", "MQLITE_DB": f"file:{tmp_path / 'mq.db'}"}
    serve = ("-m", "mqlite", "serve", "--addr", f"127.0.0.1:{port}")
    with ExitStack() as stack:
        broker = start(release, tmp_path, variables, *serve, stderr=subprocess.DEVNULL)
        stack.callback(stack.enter_context(broker).kill)
        eventually(lambda: is_listening(port))
        mq = stack.enter_context(mqlite.connect(url := f"http://127.0.0.1:{port}"))
        mq.create_queue("q")
        numbers = add_dead_letters(mq, "q", 10)
        site = FailingAgain(mq, url, "q", stop_after=3)
        monkeypatch.setenv("MQLITE_ENDPOINT", stack.enter_context(stub.serving(site)).url)
        assert main(["redrive", "q"]) == 0
    assert site.delivered == numbers
