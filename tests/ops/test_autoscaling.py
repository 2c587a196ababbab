"""The query of the KEDA recipe, on a real Prometheus that scrapes two brokers."""

import json
from pathlib import Path

import pytest
import yaml

import mqlite
from observation.test_metrics import _ask, _running
from support.external import program
from support.patience import eventually

FOLDER = Path(__file__).parents[2] / "ops/worker/kubernetes"


@pytest.mark.slow
def test_the_query_counts_queued_limited_and_running_jobs_unless_paused(tmp_path):
    spec = yaml.safe_load((FOLDER / "autoscaling.yaml").read_text())["spec"]
    worker = yaml.safe_load((FOLDER / "worker.yaml").read_text())
    assert spec["scaleTargetRef"]["name"] == worker["metadata"]["name"]
    query = spec["triggers"][0]["metadata"]["query"]
    options = {"tokens": ["secret"], "metrics": True, "read_only": True}
    with mqlite.open(":memory:") as mq, mq.serving(**options) as a, mq.serving(**options) as b:
        for queue in "default", "other":
            mq.create_queue(queue, lock_duration="1h")
            mq.enqueue(queue, delay="1h")
            for _ in range(7):
                mq.enqueue(queue, limit=mqlite.limit(queue, concurrency=2))
            mq.receive(queue)
        scrape = {
            "job_name": "mqlite",
            # The interval is also the timeout, and on a busy machine a scrape can take a second.
            "scrape_interval": "5s",
            "authorization": {"credentials": "secret"},
            "static_configs": [{"targets": [url.removeprefix("http://") for url in (a, b)]}],
        }
        (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [scrape]}))
        with _running(program("prometheus"), tmp_path) as server:
            eventually(lambda: _ask(server, "up") == [1, 1] and _ask(server, query) == [7])
            mq.pause_queue("default")
            eventually(lambda: _ask(server, query) == [0])
