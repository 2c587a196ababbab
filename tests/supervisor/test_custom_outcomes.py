"""An application's own outcome has the same effect with and without child processes."""

import pytest

SHOP = """
import mqlite

class Skip(mqlite.Outcome):
    pass

workers = mqlite.Workers()

@workers.worker("q")
def handle(message):
    raise Skip
"""


@pytest.mark.parametrize("flags", [(), ("--in-process",)])
def test_a_direct_subclass_of_outcome_completes_the_job(site, flags):
    site.mq.create_queue("q")
    (site.folder / "shop.py").write_text(SHOP)
    site.start(*flags, app="shop:workers")
    site.enqueue("skip", "a")
    job = site.finished("a")
    assert (job.state, job.attempts) == ("completed", 1)
