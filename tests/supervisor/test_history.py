"""Starts that a crash or a shutdown ends without counting them are in the job's attempts."""

import os
import signal

from supervisor.conftest import everywhere


@everywhere
def test_starts_that_a_crash_and_a_shutdown_have_ended(site):
    site.mq.create_queue("q")
    site.enqueue("wait", "a")
    site.enqueue("wait", "b")
    worker = site.start("--drain-timeout", "10ms", concurrency=2)
    site.until("began", "a")
    os.kill(site.until("began", "b"), signal.SIGKILL)
    site.until("began", "a", 2)
    site.until("began", "b", 2)
    assert site.stop(worker) == 1
    site.open("a", "b")
    site.start()
    for name in "ab":
        assert site.finished(name).attempts == 1
        crashed, stopped, completed = attempts = site.mq.attempts(name)
        assert [each.outcome for each in attempts] == ["interrupted", "released", "completed"]
        assert {each.number for each in attempts} == {1}
        assert "its process was killed by SIGKILL" in crashed.error
        assert "the worker stopped" in stopped.error
        assert crashed.worker == stopped.worker != completed.worker
        assert crashed.started_at_ms > 0
