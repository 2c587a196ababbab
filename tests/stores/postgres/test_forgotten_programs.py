"""After a later release's migration, a program that still runs neither writes nor takes messages."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import mqlite
from support import pooler, postgres

pytestmark = pytest.mark.slow


def migrate_with_later_release(url, folder):
    package = shutil.copytree(Path(mqlite.__file__).parent, folder / "mqlite")
    migrations = package / "engine/migrations"
    name = f"{len([*migrations.glob('*.sql')]) + 1:04}_later.sql"
    (migrations / name).write_text("ALTER TABLE mqlite_queues ADD COLUMN later INTEGER;\n")
    command = [sys.executable, "-m", "mqlite", "migrate", "--db", url]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(folder)}, check=True)


@pytest.fixture(params=["direct", "pooled"])
def urls(request):
    """The schema's URL, and the one that the forgotten program uses."""
    url = postgres.fresh_schema()
    if request.param == "direct":
        yield url, url
        return
    with pooler.pooler() as pooled:
        yield url, f"{pooled}{'&' if '?' in pooled else '?'}schema={url.rpartition('=')[2]}"


def test_every_send_and_claim_fails(urls, tmp_path):
    url, own_url = urls
    with mqlite.open(own_url) as mq:
        mq.create_queue("q")
        mq.subscribe("orders", "audit")
        calls = [
            lambda: mq.send("q", "x"),
            lambda: mq.send_batch("q", ["x"] * 20),
            lambda: mq.publish("orders", "x"),
            lambda: mq.enqueue("q", "x"),
            lambda: mq.receive("q"),
            lambda: mq.receive("q", max_messages=2, mode="receive_and_delete"),
        ]
        for call in calls * 8:  # The statements are now prepared.
            call()
        migrate_with_later_release(url, tmp_path)
        messages = "SELECT seq, state, delivery_count FROM mqlite_messages ORDER BY seq"
        before = postgres.rows(url, messages)
        for call in calls:
            with pytest.raises(mqlite.MqliteError, match="newer version"):
                call()
        assert postgres.rows(url, messages) == before
