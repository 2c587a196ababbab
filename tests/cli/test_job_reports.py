"""`jobs show` prints what a worker has reported about its job."""

from fractions import Fraction

import mqlite
from mqlite.requests.resumable import SaveStepErrors


def test_a_warning_and_progress_of_any_real_type_are_shown(ok, tmp_path):
    with mqlite.open(tmp_path / "jobs.db") as mq:
        mq.create_queue("q", lock_duration="1h")
        mq.enqueue("q", id="a")
        [message] = mq.receive("q")
        # Like numpy's numbers, a Fraction is a `numbers.Real` but no float.
        mq.report_progress("q", *message.lease, Fraction(1, 2))
        mq.do(
            SaveStepErrors(
                "q", *message.lease, {0: {"warnings": {"a cause": "step 'card' ran again"}}}
            )
        )
        shown = ok("jobs", "show", "a", "--db", str(tmp_path / "jobs.db"))
    assert "50%" in shown
    assert "step 'card' ran again" in shown
