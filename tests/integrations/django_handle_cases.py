"""A project's own tests of code that uses `backend.mq`. Each leaves a row and a job behind."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest import skipUnless

from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.auth.models import Group
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase

import mqlite
from integrations import django_cases as tasks
from mqlite.integrations.django import get_job, job
from mqlite.integrations.django.compat import task_backends
from mqlite.integrations.django.database import mqlite_location_of


def shared():
    return task_backends["default"].mq


def announce(value=1):
    shared().broadcast("stock", value)


def heard_during(action):
    position = next(shared().follow("stock")).position
    action()
    return next(shared().follow("stock", after=position, heartbeat=0)).value


class Cases:
    def setUp(self):
        assert not Group.objects.exists()
        Group.objects.create(name="staff")

    def tearDown(self):
        shared().enqueue_batch([job(tasks.count_groups)])
        announce()

    def test_it_is_one_object_and_sees_only_this_tests_jobs(self):
        first = shared()
        result = tasks.count_groups.enqueue()
        assert [each.id for each in first.find_jobs().jobs] == [result.id]
        assert heard_during(announce) == 1
        assert shared() is first

    def test_its_first_use_can_be_in_a_block_that_rolls_back(self):
        shared().close()
        with suppress(KeyError), transaction.atomic():
            Group.objects.create(name="gone")
            first = shared()
            raise KeyError
        assert (heard_during(announce), shared()) == (1, first)

    def test_it_works_after_a_mistaken_close(self):
        earlier = get_job(tasks.count_groups, tasks.count_groups.enqueue().id)
        for read_status in (async_to_sync(earlier.astatus), earlier.status):
            read_status()
            shared().close()
            assert read_status().id == earlier.id
        with shared():
            announce()
        assert heard_during(announce) == 1

    async def test_async_code_reads_it_in_sync_to_async(self):
        assert await sync_to_async(heard_during)(announce) == 1


class RolledBack(Cases, TestCase):
    @classmethod
    def setUpTestData(cls):
        announce()

    def test_it_commits_nothing(self):
        with mqlite.open(mqlite_location_of("default", "public")) as outside:
            loop = outside.follow("stock", heartbeat=0)
            next(loop)
            with self.captureOnCommitCallbacks(execute=True):
                transaction.on_commit(announce)
            shared().send("default", b"")
            assert (next(loop).kind, outside.peek("default")) == ("heartbeat", [])


class RolledBackAgain(RolledBack):
    pass


class Flushed(Cases, TransactionTestCase):
    def test_threads_share_it_also_after_a_close(self):
        shared().close()
        with ThreadPoolExecutor(8) as pool:
            handles = set(pool.map(lambda _: shared(), range(8)))
        assert handles == {shared()}

    @skipUnless(hasattr(os, "fork"), "needs fork")
    def test_it_works_after_a_fork(self):
        def announce_in_a_child():
            connection.close()
            if not (child := os.fork()):
                try:
                    announce("child")
                    shared().close()
                finally:
                    os._exit(0)
            os.waitpid(child, 0)

        assert heard_during(announce_in_a_child) == "child"
