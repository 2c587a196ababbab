"""A PostgreSQL site that always has open transactions is upgraded from the previous release, and rolled back."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from released import history
from released.test_rollback import source_of
from support import postgres
from support.patience import PATIENCE_S

pytestmark = [pytest.mark.slow, pytest.mark.realtime]

SITE = """
import sys
from support.busy_site import BusySite

with BusySite(sys.argv[1]).running(with_workers=False) as site:
    print("busy", flush=True)
    sys.stdin.read()
print(len(site.published))
"""
WORKER = """
import mqlite

workers = mqlite.Workers()

@workers.worker("billing")
def bill(message):
    with open("billed", "a") as file:
        print(message.message_id, file=file)
"""


def test_no_request_fails_and_each_message_is_handled_once(tmp_path):
    url, published = postgres.fresh_schema(), []
    old, new = source_of(history.PREVIOUS), history.ROOT / "src"
    (tmp_path / "billing.py").write_text(WORKER)

    @contextmanager
    def process(source, *arguments):
        path = os.pathsep.join(map(str, (source, history.ROOT / "tests")))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        variables = os.environ | {"PYTHONPATH": path, "MQLITE_DB": url}
        with subprocess.Popen(
            [sys.executable, *arguments], cwd=tmp_path, env=variables, **pipes
        ) as child:
            try:
                yield child
                assert child.wait(PATIENCE_S) == 0
            finally:
                child.kill()

    def command(source, *arguments):
        with process(source, "-m", "mqlite", *arguments):
            pass

    @contextmanager
    def site(source, name):
        groups = f"from support import busy_site; busy_site.GROUPS = [{name!r} + n for n in '1234']"
        with process(source, "-c", groups + SITE, url) as child:
            assert child.stdout.readline() == "busy\n"
            yield
            published.append(int(child.communicate(timeout=PATIENCE_S)[0]))

    work = ("worker", "billing", "--in-process", "--until-empty")
    with site(old, "before"):
        command(new, "migrate")
        command(old, *work)
        with site(new, "upgraded"):
            command(new, *work)
            with site(old, "rolled back"):
                command(old, *work)
    command(old, *work)
    billed = (tmp_path / "billed").read_text().split()
    assert len(billed) == len({*billed}) == sum(published)
    for source in (old, new):
        command(source, "doctor")
