"""Several real workers start a late tenant's jobs in turn, however many slots another one holds."""

import pytest

import mqlite
from mqlite.types.queues import TASK_QUEUE_SETTINGS
from supervisor.conftest import everywhere
from support.patience import eventually

SHOP = """
import mqlite
from application import gate, note
app = mqlite.App(concurrency=2)
app.task(name="call", retries=0)(lambda name: note("began", name) or gate(name))
"""


@everywhere
@pytest.mark.parametrize(
    "numbers",
    [
        {"rate": 100, "per": "1h", "count": "starts"},
        pytest.param({"concurrency": 200}, marks=pytest.mark.repeat),
    ],
    ids=["rate", "concurrency"],
)
def test_a_late_tenant_waits_for_one_job_of_the_other(site, numbers):
    def enqueue(tenant, count):
        limit = mqlite.limit("api", **numbers, share=tenant)
        site.mq.enqueue_batch(
            mqlite.job("default", json={"kwargs": {"name": name}}, subject="call", limit=limit)
            for name in (f"{tenant}-{number}" for number in range(count))
        )

    (site.folder / "shop.py").write_text(SHOP)
    site.mq.create_queue("default", **TASK_QUEUE_SETTINGS)
    enqueue("large", 250)
    for _ in range(2):
        site.start("--processes=1", app="shop:app")
    eventually(lambda: len(site.names("began")) == 4)
    enqueue("small", 2)
    for finished in range(5):
        site.open(site.names("began")[finished])
        eventually(lambda count=5 + finished: len(site.names("began")) == count)
    tenants = [name.partition("-")[0] for name in site.names("began")[4:]]
    assert tenants == ["large", "small", "large", "small", "large"]
