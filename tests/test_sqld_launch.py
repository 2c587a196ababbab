"""How the contract tests start the program in MQLITE_TEST_SQLD. A script takes sqld's place."""

import sys
from urllib.request import urlopen

import psutil
import pytest

from support import libsql

pytestmark = [
    pytest.mark.costly,
    pytest.mark.skipif(sys.platform == "win32", reason="the program is a shell script"),
]

SERVER = """
import argparse, http.server, os, pathlib

parser = argparse.ArgumentParser()
parser.add_argument("--db-path", required=True)
parser.add_argument("--http-listen-addr", required=True)
parser.add_argument("--no-welcome", action="store_true")
options = parser.parse_args()
os.mkdir(options.db_path)
os.chdir(options.db_path)
pathlib.Path("health").write_text(str(os.getpid()))
host, port = options.http_listen_addr.split(":")
http.server.HTTPServer((host, int(port)), http.server.SimpleHTTPRequestHandler).serve_forever()
"""


@pytest.fixture
def source(tmp_path, monkeypatch):
    """The Python file that the named program runs."""
    program = tmp_path / "sqld"
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" "$0.py" "$@"\n')
    program.chmod(0o755)
    monkeypatch.setenv("MQLITE_TEST_SQLD", str(program))
    return program.with_suffix(".py")


def test_the_program_serves_during_the_block(source, tmp_path):
    source.write_text(SERVER)
    with libsql.contract_server(tmp_path / "mq.db") as url, urlopen(f"{url}/health") as response:
        process = psutil.Process(int(response.read()))
    assert not process.is_running()


def test_a_failed_start_shows_the_output(source, tmp_path):
    source.write_text("raise SystemExit('unknown flag')")
    with (
        pytest.raises(AssertionError, match="unknown flag"),
        libsql.contract_server(tmp_path / "mq.db"),
    ):
        pass


def test_a_missing_program_does_not_select_the_stand_in(tmp_path, monkeypatch):
    monkeypatch.setenv("MQLITE_TEST_SQLD", str(tmp_path / "missing"))
    with pytest.raises(FileNotFoundError), libsql.contract_server(tmp_path / "mq.db"):
        pass
