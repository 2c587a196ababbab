"""A project's own tests, which set up nothing for mqlite. Each leaves a task behind."""

from django.contrib.auth.models import Group
from django.db import close_old_connections, connection
from django.test import TestCase, TransactionTestCase

from integrations import django_cases as tasks
from mqlite import testing
from mqlite.integrations.django import signal
from mqlite.integrations.django.compat import task_backends


class Cases:
    databases = "__all__"

    def setUp(self):
        self.mq = self.enterContext(task_backends["default"].open())
        assert (self.mq.find_jobs().jobs, self.mq.peek("default")) == ([], [])
        self.addCleanup(tasks.picky.enqueue, "os")

    def finish(self, result):
        testing.work(self.mq)
        result.refresh()
        return result

    def test_a_task_sees_the_rows_of_its_test(self):
        Group.objects.create(name="staff")
        result = tasks.count_groups.enqueue()
        if connection.vendor == "sqlite" and not connection.settings_dict["TEST"]["NAME"]:
            close_old_connections()
        result.refresh()
        assert result.status == "READY"
        assert self.finish(result).return_value == 1

    def test_a_limited_task_fails(self):
        assert self.finish(tasks.picky.enqueue("os")).status == "FAILED"

    def test_steps_children_and_signals(self):
        result = self.finish(tasks.order_flow.enqueue("order"))
        signal(tasks.order_flow, result.id, "approved", "yes")
        assert self.finish(result).return_value == [2, 1, "yes"]

    def test_an_async_task_saves_checkpoints(self):
        assert self.finish(tasks.export_all.enqueue()).return_value == 1
        assert self.mq.examine() == []


class RolledBack(Cases, TestCase):
    pass


class Flushed(Cases, TransactionTestCase):
    pass


class FlushedWithoutSignals(Cases, TransactionTestCase):
    available_apps = ("django.contrib.auth", "django.contrib.contenttypes")
