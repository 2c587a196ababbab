"""Steps that write in a task's `atomic` block; `test_django.py` runs these."""

import unittest
from contextlib import suppress

from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase

import mqlite
from mqlite import testing
from mqlite.integrations.django import get_job, task_options
from mqlite.integrations.django.compat import base, task_backends

from .django_cases import note

calls = []


def call(name, failures=0):
    calls.append(name)
    if calls.count(name) <= failures:
        raise ConnectionError(name)


def save(how):
    call("save")
    if how == "row":
        Group.objects.create(name="saved")
    elif how == "job":
        note.enqueue()
    elif how == "callback":
        transaction.on_commit(lambda: call("callback"))
    else:
        Group.objects.filter(name="missing").update(name="saved")
        Group.objects.count()


@base.task
@task_options(retries=3, backoff=0)
def order(how, rollback):
    task = mqlite.current_task()
    with transaction.atomic():
        # On SQLite, the block holds the only write lock, so the step must be stored in it.
        task = task.using(on=connection) if connection.vendor == "sqlite" else task
        with suppress(ZeroDivisionError), transaction.atomic():
            task.step("save", save, how)
            if rollback == "savepoint" and task.attempt == 1:
                raise ZeroDivisionError
        call("mail", failures=rollback == "block")
    call("ship", failures=1)


@base.task
def save_without_on():
    with transaction.atomic():
        mqlite.current_task().step("save", save, "row")


@base.task
@task_options(retries=3, backoff=0)
def import_rows(rollback):
    task = mqlite.current_task()
    for number in range(task.restore("next", 0), 3):
        with transaction.atomic():
            Group.objects.create(name=str(number))
            task.checkpoint("next", number + 1)
            call(f"inside {number}", failures=rollback and number == 1)
        call(f"after {number}", failures=number == 1)


def run(how, rollback):
    calls.clear()
    result = order.enqueue(how, rollback)
    call_command("mqlite_worker", until_empty=True, log_level="error")
    return get_job(order, result.id).status()


class Committing(TransactionTestCase):
    def test_a_commit_lets_the_retry_skip_the_step(self):
        for how in "row", "job", "callback":
            assert (run(how, None).state, calls.count("save")) == ("completed", 1)

    def test_no_job_completes_without_its_writes(self):
        for how in "row", "job", "callback":
            for rollback in "block", "savepoint":
                job = run(how, rollback)
                if connection.vendor == "sqlite":
                    assert (job.state, calls.count("save")) == ("completed", 2)
                else:
                    assert job.error.startswith("StepNotCommitted"), (how, rollback, job)
                    assert (calls.count("save"), Group.objects.count()) == (1, 0)
                Group.objects.all().delete()

    def test_only_on_sqlite_a_step_in_a_block_needs_on(self):
        result = save_without_on.enqueue()
        call_command("mqlite_worker", until_empty=True, log_level="error")
        job = get_job(save_without_on, result.id).status()
        assert job.error.startswith("InTransaction") == (connection.vendor == "sqlite")
        assert Group.objects.count() == (connection.vendor != "sqlite")

    @unittest.skipIf(connection.vendor == "sqlite", "the step is part of the transaction")
    def test_a_step_that_only_reads_is_skipped(self):
        assert (run("read", "block").state, calls.count("save")) == ("completed", 1)

    @unittest.skipIf(connection.vendor == "sqlite", "the block holds the only write lock")
    def test_a_checkpoint_counts_only_after_its_block_has_committed(self):
        for rollback in False, True:
            calls.clear()
            result = import_rows.enqueue(rollback)
            call_command("mqlite_worker", until_empty=True, log_level="error")
            job = get_job(import_rows, result.id).status()
            assert job.error.startswith("StepNotCommitted") == rollback, job
            assert Group.objects.count() == (1 if rollback else 3)
            Group.objects.all().delete()


class RollingBack(TestCase):
    def test_the_transaction_of_the_test_counts_as_committed(self):
        calls.clear()
        result = order.enqueue("row", None)
        with task_backends["default"].open() as mq:
            testing.work(mq)
        assert (get_job(order, result.id).status().state, calls.count("save")) == ("completed", 1)
