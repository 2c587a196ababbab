"""Subscribers under `mqlite worker`, during a deploy or an outage."""

import subprocess
import sys

from support.external import free_port
from support.patience import PATIENCE_S, eventually

PROGRAM = """
import mqlite
workers = mqlite.Workers()

@workers.subscriber("orders", "billing", expr="false", update=False, unknown_wait="1s")
def bill(cents: int):
    pass
"""


def test_a_new_child_continues_the_wait(site):
    (site.folder / "shop.py").write_text(PROGRAM)
    site.mq.subscribe("orders", "billing")
    site.mq.publish("orders", json="text")
    site.start("--max-jobs-per-child", "1", app="shop:workers")
    eventually(lambda: site.mq.stats("billing").dead_lettered)
    assert "declared 'false'); finish the deploy" in str(site.mq.status().warnings)


def test_a_start_hook_can_stop_the_worker(site):
    (site.folder / "shop.py").write_text(PROGRAM + "workers.on_child_start(workers.stop)")
    assert site.start(app="shop:workers").wait(PATIENCE_S) == 0


def test_the_start_is_retried_except_until_empty(site, monkeypatch):
    monkeypatch.setenv("MQLITE_TOKEN", "mqk_a")
    (site.folder / "shop.py").write_text(PROGRAM)
    address = f"127.0.0.1:{free_port()}"
    monkeypatch.setenv("MQLITE_ENDPOINT", f"http://{address}")
    command = [
        sys.executable,
        "-m",
        "mqlite",
        "worker",
        "shop",
    ]
    assert (
        subprocess.run([*command, "--until-empty"], cwd=site.folder, timeout=PATIENCE_S).returncode
        == 1
    )
    with subprocess.Popen(command, cwd=site.folder, stderr=subprocess.PIPE, text=True) as worker:
        try:
            assert any("retrying" in line for line in worker.stderr)
            with site.mq.serving(address, tokens=["mqk_a"]):
                eventually(site.mq.list_workers)
                worker.terminate()
                assert worker.wait(PATIENCE_S) == 0
        finally:
            worker.kill()
