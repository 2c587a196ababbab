"""The times of steps next to 0.5.0."""

import pytest

import mqlite
from contract.test_job_events import running
from contract.test_timeline import REPORT, STEPS, steps_of
from released import test_additions
from released.test_blocking import run_in_0_5

url = test_additions.url


@pytest.mark.slow
@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
def test_0_5_ignores_the_times_of_steps(url, tmp_path):
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        running(mq).abandon(attempt=REPORT)
        mq.receive("q")[0].complete(attempt=REPORT)
        mq.enqueue("q", id="old")
        code = """
            import json, urllib.request
            assert [each.ran_ms for each in mq.attempts("job")] == [9, 9]
            [message] = mq.receive("q")
            attempt = {"ran_ms": 4, "steps": [{"name": "a", "ran_ms": 1}]}
            lease = {"seq_number": message.seq_number, "lock_token": message.lock_token}
            body = json.dumps({"queue": "q", **lease, "attempt": attempt}).encode()
            path = "/mqlite.v1.QueueService/Complete"
            with mq.serving(tokens="off") as broker: urllib.request.urlopen(broker + path, body).close()
            assert mq.attempts("old")[0].ran_ms == 4
        """
        run_in_0_5(tmp_path, url, code)
        assert (steps_of(mq), steps_of(mq, "old")) == ([STEPS, STEPS], [[]])
