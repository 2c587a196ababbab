"""The hint about a changed period, between this version and released clients and brokers."""

import json
from contextlib import ExitStack

import pytest

import mqlite
from mqlite.cli import main
from released.test_older_workers import start
from released.test_reruns import responds
from support.external import free_port
from support.patience import PATIENCE_S, eventually

LIMIT = mqlite.limit("k", rate=500, quota=1000, per="1m")
CLIENT = """
import sys, mqlite
with mqlite.connect(sys.argv[1]) as mq:
    mq.set_limit("k", rate=1, per="1s")
"""


@pytest.fixture
def path(tmp_path):
    with mqlite.open(path := str(tmp_path / "mq.db")) as mq:
        mq.create_queue("q")
        mq.enqueue("q", limit=LIMIT)
    return path


def test_the_command_prints_a_note_and_keeps_its_output(path, capsys):
    assert (
        main(
            [
                *["limits", "set", "k", "--rate", "1", "--per", "1s", "--output", "json", "--db"],
                path,
            ]
        )
        == 0
    )
    printed = capsys.readouterr()
    assert json.loads(printed.out) == {"action": "limits-set", "key": "k"}
    assert "a rate of 1 and a quota of 1000 per 1s" in printed.err
    assert "mqlite limits set k --rate 60 --per 1m" in printed.err


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.7.0", "0.8.0"])
def test_a_released_client_issues_no_warning(release, path, tmp_path):
    address = f"127.0.0.1:{free_port()}"
    with mqlite.open(path) as mq, mq.serving(address, tokens="off"):
        with start(release, tmp_path, {}, "-Werror", "-c", CLIENT, f"http://{address}") as client:
            assert client.wait(PATIENCE_S) == 0
        assert mq.list_limits()[0].override.per_ms == 1000


@pytest.mark.slow
@pytest.mark.filterwarnings("error::UserWarning")
def test_a_broker_of_0_8_applies_the_override_without_a_hint(path, tmp_path, caplog):
    address = f"127.0.0.1:{free_port()}"
    variables = {"MQLITE_DB": path, "MQLITE_TOKENS": "off"}
    with (
        start("0.8.0", tmp_path, variables, "-m", "mqlite", "serve", "--addr", address) as broker,
        mqlite.connect(f"http://{address}") as old,
        ExitStack() as stack,
    ):
        stack.callback(broker.kill)
        eventually(lambda: responds(old))
        old.set_limit("k", rate=1, per="1s")
        assert old.list_limits()[0].override.per_ms == 1000
    assert "one period" not in caplog.text
