"""Retrying a job next to an application's transactions, and next to version 0.2."""

from __future__ import annotations

import pytest

import mqlite
from support import postgres
from support.patience import start

from .test_open_transactions import later, mq, own, url  # noqa: F401

# ruff: noqa: F811


def failed_chain(mq, *others: str) -> None:
    first = [mqlite.job("q", id=id_) for id_ in ("a", *others)]
    mq.enqueue_batch(mqlite.chain(first, mqlite.job("q", "x" * 5000, id="b")))
    mq.receive("q")[0].reject()


def test_steps_of_a_failure_in_a_transaction_are_restored_before_any_maintenance(mq, own) -> None:
    mq.enqueue_batch(mqlite.chain(*(mqlite.job("q", id=id_) for id_ in "abc")))
    [message] = mq.receive("q")
    mq.join(own).reject("q", message.seq_number, message.lock_token)
    mq.join(own).enqueue("q", id="d", after=["a", "c"])
    own.commit()
    assert mq.retry_job("a").restored == ["b", "c", "d"]


def test_an_open_transaction_that_adds_a_step_does_not_delay_a_retry(mq, own) -> None:
    failed_chain(mq, "other")
    mq.join(own).enqueue("q", id="c", after="other")
    assert mq.retry_job("a").restored == ["b"]
    own.commit()


@pytest.mark.parametrize(("settle", "state"), [("complete", "queued"), ("reject", "canceled")])
def test_a_retry_sees_a_predecessor_that_ends_concurrently(mq, own, settle, state) -> None:
    failed_chain(mq, "other")
    [message] = mq.receive("q")
    getattr(mq.join(own), settle)("q", message.seq_number, message.lock_token)
    retrying = start(lambda: mq.retry_job("a"))
    own.commit()
    retrying.result()
    mq.receive("q")[0].complete()
    later(mq)
    assert mq.get_job("b").state == state


def test_a_step_without_its_message_is_reported(mq, url) -> None:
    failed_chain(mq)
    postgres.rows(url, "DELETE FROM mqlite_finished RETURNING 1")  # as before the upgrade
    postgres.rows(url, "DELETE FROM mqlite_payloads RETURNING 1")
    assert mq.retry_job("a").still_canceled == ["b"]


def test_the_message_of_a_step_that_an_earlier_version_forgot_is_deleted(mq, url) -> None:
    failed_chain(mq)
    postgres.rows(url, "DELETE FROM mqlite_jobs WHERE job_id = 'b' RETURNING 1")
    later(mq)
    for table in ("mqlite_finished", "mqlite_payloads"):
        assert postgres.rows(url, f"SELECT 1 FROM {table}") == []
