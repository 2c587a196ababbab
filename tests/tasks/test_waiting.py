"""Waiting for a result in a test moves the clock."""

import mqlite
from mqlite.testing import delays


def test_the_clock_stops_at_the_earliest_job_of_a_large_workflow(app, monkeypatch):
    monkeypatch.setattr(delays, "MAX_JOBS_PER_PAGE", 2)
    clock = app.mq.clock
    start = clock.now()
    waited = app.task(name="waited")(lambda: (clock.now() - start) // 3_600_000)
    branches = [waited.using(delay=f"{hours}h").job() for hours in range(1, 6)]
    *jobs, last = app.enqueue_batch(mqlite.chain(branches, waited.job()))
    last.result()
    assert [job.result() for job in jobs] == [1, 2, 3, 4, 5]
