"""The guide to Flask runs as written, with Flask's server and a worker, on either database."""

import re
import subprocess
import sys

import pytest

import mqlite
from support.external import free_port

from . import pages
from .projects import new_database, run_blocks

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="the commands are for a Unix shell"),
]


def check_guide(folder, database, **settings):
    text = pages.text("docs/flask.md").replace("8000", str(free_port()))
    # The view refuses this second order after it has enqueued the job.
    text = re.sub(r"(curl \S+ \S+) -d card=.*\n", r"\g<0>\1 -d cash=1\n", text)
    blocks = re.findall(r"^```(\w+)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    output = run_blocks(blocks, folder, **settings)
    for expected in ('{"id":1}', "400 Bad Request", '{"status":"confirmed by Books"}', "2 passed"):
        assert expected in output
    assert "mqlite.configure" not in output
    with mqlite.open(database) as mq:
        assert [job.state for job in mq.list_jobs()] == ["completed"]


SLOW_CLIENT = """
import io, sqlite3
from wsgi import app

class Body(io.BytesIO):
    def readinto(self, buffer):
        sqlite3.connect("instance/shop.db", timeout=0).execute("BEGIN IMMEDIATE").connection.close()
        print("another writer got the lock")
        return super().readinto(buffer)

form = "application/x-www-form-urlencoded"
print(app.test_client().post("/orders", input_stream=Body(b"card=visa"), content_type=form).status)
"""


def test_on_sqlite(tmp_path):
    check_guide(tmp_path / "site", tmp_path / "site/instance/shop.db")
    said = subprocess.check_output([sys.executable, "-c", SLOW_CLIENT], cwd=tmp_path / "site")
    assert said.decode().splitlines()[-2:] == ["another writer got the lock", "202 ACCEPTED"]


def test_on_postgres(tmp_path):
    with new_database() as url:
        setting = url.replace("postgresql:", "postgresql+psycopg:")
        check_guide(tmp_path / "site", url, FLASK_SQLALCHEMY_DATABASE_URI=setting)
