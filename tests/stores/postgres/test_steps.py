"""Checkpoints and signals in an application's open transaction, and next to version 0.2.

Calls next to the transaction run on the same thread, so one that waited for it would time out.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

import mqlite
from contract.test_steps import ask
from mqlite import testing
from mqlite.requests.resumable import Gather, Park, SaveCheckpoint
from stores.postgres.test_open_transactions import connect, later, mq, own, url
from support import postgres
from tasks.test_step_errors import Calls, run

__all__ = ["mq", "own", "url"]


def running(mq: mqlite.Embedded, **options) -> mqlite.Message:
    mq.enqueue("q", id="j", **options)
    [message] = mq.receive("q")
    return message


def test_an_open_checkpoint_delays_no_renewal_or_signal_and_ends_the_ttl(mq, own) -> None:
    message = running(mq, ttl="1m")
    ask(mq.join(own), SaveCheckpoint, message, name="row", value=1)
    later(mq)
    assert message.renew().locked_until_ms > message.locked_until_ms
    mq.signal_job("j", "go")
    own.commit()
    later(mq)
    message.abandon()
    later(mq, 120_000)
    assert (mq.get_job("j").state, len(mq.list_steps("j"))) == ("queued", 2)


def take_over(mq: mqlite.Embedded) -> None:
    later(mq, 3_600_000)
    assert mq.receive("q")


def finish_elsewhere(mq: mqlite.Embedded) -> None:
    later(mq, 3_600_000)
    mq.receive("q")[0].complete()


@pytest.mark.parametrize("lose", [take_over, finish_elsewhere, lambda mq: mq.cancel_job("j")])
def test_a_checkpoint_does_not_commit_after_its_lease_is_lost(mq, own, lose) -> None:
    ask(mq.join(own), SaveCheckpoint, running(mq), kind="step", name="pay")
    lose(mq)
    with pytest.raises(psycopg.errors.SerializationFailure, match="has lost its lease"):
        own.commit()
    assert mq.list_steps("j") == []


def test_one_transaction_stores_a_step_and_completes_the_job(mq, own) -> None:
    message, tx = running(mq), mq.join(own)
    ask(tx, SaveCheckpoint, message, kind="step", name="pay")
    tx.complete("q", *message.lease)
    own.commit()
    assert (mq.get_job("j").state, len(mq.list_steps("j"))) == ("completed", 1)


@pytest.mark.parametrize("after_ms", [0, 3_600_000])
def test_a_signal_that_commits_after_the_parking_wakes_the_job(mq, own, after_ms) -> None:
    message = running(mq)
    mq.join(own).signal_job("j", "go")
    assert postgres.rows(mq.opened.reopen_target, "SELECT 1 FROM mqlite_jobs FOR UPDATE NOWAIT")
    ask(mq, Park, message, kind="wait", name="go", after_ms=after_ms)
    assert mq.receive("q") == []
    own.commit()
    assert [each.job_id for each in mq.receive("q")] == ["j"]


def test_a_signal_that_commits_after_its_job_was_deleted_is_dropped(mq, own) -> None:
    message = running(mq, retain="1s")
    mq.join(own).signal_job("j", "go")
    message.complete()
    later(mq)
    own.commit()
    later(mq)
    assert mq.list_steps(mq.enqueue("q", id="j")) == []


def test_children_that_end_in_overlapping_transactions_wake_their_parent(mq, own) -> None:
    ask(mq, Gather, running(mq), name="c", jobs=[mqlite.job("q"), mqlite.job("q")])
    with connect() as other:
        for connection, child in zip((own, other), mq.receive("q", max_messages=2), strict=True):
            mq.join(connection).complete("q", *child.lease)
    later(mq)
    assert mq.get_job("j").state == "blocked"
    own.commit()
    assert [each.job_id for each in mq.receive("q")] == ["j"]


def test_a_child_that_a_transaction_holds_is_canceled_after_it(mq, own) -> None:
    ask(mq, Gather, running(mq), name="c", jobs=[mqlite.job("q", id="child")])
    [child] = mq.receive("q")
    mq.join(own).release("q", *child.lease)
    assert mq.cancel_job("j").state == "canceled"
    own.commit()
    later(mq)
    assert mq.get_job("child").state == "canceled"


def test_exactly_one_of_the_concurrent_gathers_of_a_cycle_is_refused(mq) -> None:
    for ring in range(10):
        for n in range(4):
            mq.enqueue("q", group_id=f"{ring} {n}")
        messages = [mq.receive("q")[0] for _ in range(4)]
        with ThreadPoolExecutor(4) as pool:
            calls = [
                pool.submit(
                    ask,
                    mq,
                    Gather,
                    message,
                    name="a",
                    jobs=[mqlite.job("q", group_id=messages[n - 1].group_id)],
                )
                for n, message in enumerate(messages)
            ]
        [error] = [call.exception() for call in calls if call.exception()]
        assert "in a cycle" in str(error)


def test_a_session_without_triggers_locks_the_lease_of_its_step(mq, own) -> None:
    own.execute("SET session_replication_role = replica")
    ask(mq.join(own), SaveCheckpoint, running(mq), kind="step", name="pay")
    with pytest.raises(psycopg.errors.LockNotAvailable):
        postgres.rows(mq.opened.reopen_target, "SELECT 1 FROM mqlite_messages FOR UPDATE NOWAIT")
    later(mq, 3_600_000)
    assert mq.receive("q") == []
    own.commit()


@pytest.mark.parametrize("mode", ["READ ONLY", "ISOLATION LEVEL SERIALIZABLE"])
def test_an_unusable_transaction_is_refused_before_the_step_runs(mq, own, mode) -> None:
    app, calls = mqlite.App(), Calls()
    own.execute(f"SET TRANSACTION {mode}")
    with testing.open_app(app, mq), pytest.raises(mqlite.JobFailed, match=r"read-only|isolation"):
        run(app, lambda: calls.step("pay", on=own))
    assert calls == []


def test_the_error_of_a_step_survives_its_aborted_transaction(mq, own) -> None:
    app, calls = mqlite.App(), Calls()

    def flow():
        task = mqlite.current_task().using(on=own)
        with pytest.raises(psycopg.errors.DivisionByZero), own.transaction():
            task.step("first", lambda: [calls.append("first"), own.execute("SELECT 1 / 0")])
        with own.transaction():
            calls.step("second", on=own)
        task.sleep("nap", 1)

    with testing.open_app(app, mq):
        run(app, flow)
    assert calls == ["first", "second"]
