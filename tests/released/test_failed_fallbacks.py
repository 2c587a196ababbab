"""A worker of 0.10.0 continues a strict job whose fallback has failed in this version."""

import os
import shutil
import subprocess
import sys

import pytest

import mqlite
from released.test_rollback import source_of
from support import postgres
from support.patience import PATIENCE_S, lines
from tasks import refunds

pytestmark = pytest.mark.slow

SHOP = """
import mqlite, refunds
app = mqlite.App(strict_steps=True, retries=0)
app.task(name="deliver")(refunds.deliver)
"""


@pytest.mark.parametrize("database", ["file", "postgres"])
@pytest.mark.parametrize(
    ("releases", "calls", "result"),
    [
        ([None, "0.10.0"], "ship refund refund", "refunded"),
        # If the fallback fails again there, 0.10.0 follows its own rule, and clears the error.
        ([None, "0.10.0", None], "ship refund refund ship", "shipped"),
    ],
)
def test_0_10_continues_a_job_whose_fallback_has_failed(
    database, releases, calls, result, tmp_path
):
    url = postgres.fresh_schema() if database == "postgres" else str(tmp_path / "mq.db")
    shutil.copy(refunds.__file__, tmp_path)
    (tmp_path / "shop.py").write_text(SHOP)
    command = [sys.executable, "-m", "mqlite", "worker", "shop:app", "--in-process"]
    with mqlite.open(url) as mq:
        mq.create_queue("default", max_delivery_count=1_000_000)
        body = {"kwargs": {"failures": ["raises"] * (len(releases) - 1)}}
        job_id = mq.enqueue("default", json=body, subject="deliver").id
        for number, release in enumerate(releases):
            if number:
                assert "no response" in mq.get_job(job_id).error
                mq.retry_job(job_id)
            variables = {"MQLITE_DB": url, "PYTHONPATH": str(source_of(release)) if release else ""}
            subprocess.run(
                [*command, "--until-empty"],
                cwd=tmp_path,
                env=os.environ | variables,
                check=True,
                timeout=PATIENCE_S,
            )
        assert (mq.get_job(job_id).result, lines(tmp_path / "calls")) == (result, calls.split())
        assert mq.examine() == []
