"""Jobs in the caller's transaction, in every way of holding one."""

from __future__ import annotations

from contextlib import suppress

import mqlite
from mqlite.engine.state.jobs.job_ending import job_ended_signal
from support.patience import eventually, start

from .helpers import Undo, waiting_receiver
from .modes import Caller

ONE = mqlite.limit("key", concurrency=1)


def test_a_workflow_begins_and_goes_on_with_the_commit(mq: mqlite.Embedded, caller: Caller) -> None:
    steps = [mqlite.job("q", unique=key, limit=ONE) for key in "ab"]
    receiver = waiting_receiver(mq)
    with suppress(Undo), caller.transaction():
        caller.outbox().enqueue("q", "never", unique="a", limit=ONE)
        raise Undo
    with caller.transaction():
        first, second = caller.outbox().enqueue_batch(mqlite.chain(*steps))
        assert mq.list_jobs() == []
    [message] = receiver.result()

    result = start(mq.wait_job, first)
    eventually(lambda: mq.core.store.waiters.count_waiters(job_ended_signal(first.id).channel))
    with caller.transaction():
        caller.join(mq).complete("q", message.seq_number, message.lock_token, result=7)
        assert mq.get_job(second).state == "blocked"
    assert result.result() == 7
    assert [each.inputs() for each in mq.receive("q")] == [[7]]
