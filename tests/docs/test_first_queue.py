"""docs/first-queue.md runs as written, with a real broker."""

import os
import re
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

import mqlite
from support.external import free_port
from support.patience import eventually

from . import pages
from .runner import Program

PAGE = "docs/first-queue.md"


@pytest.fixture
def program(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield Program(stack, lambda: "")


@pytest.mark.costly
def test_the_page_runs(program):
    port = free_port()
    # test_programs.py runs the rest of the page, and skips the block that needs this broker.
    text, _ = pages.text(PAGE).split("## A topic with a subscriber")
    text = text.replace("6754", str(port)).replace("```pycon\n", "```pycon run\n")
    embedded, variables, command, remote = re.split(r"```bash\n(.*) (mqlite .*)\n```", text)
    program.run(embedded, PAGE)
    environment = os.environ | dict(each.split("=") for each in variables.split())
    broker = subprocess.Popen([sys.executable, "-m", *command.split()], env=environment)
    program.stack.enter_context(broker)
    program.stack.callback(broker.kill)
    eventually(lambda: is_listening(port))
    program.run(remote, PAGE)
    assert program.names["mq"].remote


def is_listening(port):
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.costly
def test_all_before_the_transaction_also_works_through_a_broker(program):
    text, _ = pages.text(PAGE).split("## Send in your own transaction")
    with mqlite.open(":memory:") as mq, mq.serving(tokens="off") as url:
        program.run(text.replace('open("shop.db")', f'connect("{url}")'), PAGE)
        with program.names["mq"] as client:
            assert client.remote
