"""The backend for Tasks, under Django's own test runner; `test_django.py` runs it on each database."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from contextvars import ContextVar, copy_context
from datetime import datetime, timedelta
from decimal import Decimal
from functools import wraps
from typing import Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.contrib.auth.models import Group
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.test import SimpleTestCase
from django.utils import timezone
from opentelemetry.sdk.trace import TracerProvider

import mqlite
from mqlite import testing
from mqlite.integrations.django import get_job, job, signal as send_signal, task_options
from mqlite.integrations.django.backend import MqliteBackend
from mqlite.integrations.django.compat import base, exceptions, signals, task_backends
from mqlite.integrations.opentelemetry import instrument, uninstrument

seen: list[Any] = []


@base.task
def note(*args: Any, **kwargs: Any) -> int:
    seen.extend(args)
    return len(args)


@base.task
async def count_groups() -> int:
    await asyncio.sleep(0)
    return await Group.objects.acount()


@base.task(takes_context=True)
def fail(context: Any, times: int, text: str = "no") -> int:
    stored = fail.get_result(context.task_result.id)
    seen.append((context.attempt, stored.status, len(stored.errors)))
    if context.attempt <= times:
        raise KeyError(text)
    return context.attempt


@base.task
def narrate(fails: bool = False) -> str:
    with transaction.atomic():
        Group.objects.create(name=mqlite.current_task().id)
        for number in range(2500):
            mqlite.current_task().emit(number)
    async_to_sync(mqlite.current_task().aemit)("last")
    if fails:
        raise mqlite.Reject("Hopeless")
    return "done"


@base.task
@task_options(retries=1, backoff=0)
def report(ending: str, text: str) -> None:
    task = mqlite.current_task()
    task.report_progress(0.5, text)
    if ending == "wait":
        task.wait_signal("approved", timeout="1h")
    if ending == "fail" or (ending == "retry" and task.attempt == 1):
        raise KeyError(ending)


@base.task
@task_options(retries=2, backoff=0, retries_per_step=True)
def hiccup(rows: int) -> None:
    def call(name: str) -> None:
        seen.append(name)
        if seen.count(name) == 1:
            raise KeyError(name)

    for name in "abcd":
        mqlite.current_task().step(name, call, name)
    later = note.using(run_after=timezone.now() + timedelta(hours=1))
    calls = [job(give_up), *(job(later) for _ in range(rows))]
    mqlite.current_task().gather("rows", calls, fail_fast=True)


@base.task
def give_up() -> None:
    raise mqlite.Reject("Hopeless")


@base.task
def misbehave(how: str) -> Any:
    return {"object": object, "large": lambda: "x" * 2**20, "exit": sys.exit}[how]()


@base.task(takes_context=True)
def be_canceled(context: Any) -> None:
    with task_backends["default"].open() as mq:
        mq.cancel_job(context.task_result.id, "never mind")


@base.task
@task_options(unique=True, limit=lambda tokens: mqlite.limit("llm", quota=10, cost=tokens))
def prompt(tokens: int) -> None:
    pass


@base.task(takes_context=True)
@task_options(retries=2, retry_on=KeyError, backoff="1h", unique="{kind}", limit=1)
def picky(context: Any, kind: str) -> None:
    seen.append((mqlite.current_task().attempt, mqlite.current_task().max_attempts))
    raise {"key": KeyError, "os": OSError}[kind]


@task_options(cron="0 3 29 2 *", retries=0)
@base.task(priority=5)
def leap_day() -> str:
    return "leapt"


@base.task
def order_flow(name: str) -> list[Any]:
    task = mqlite.current_task()
    with transaction.atomic():
        task.using(on=connection).step("group", lambda: Group.objects.create(name=name).name)
    counts = task.gather("notes", [job(note, "a", "b"), job(count_groups)])
    return [*counts, task.wait_signal("approved", timeout="1h")]


@base.task
async def nap() -> str:
    task = mqlite.current_task()
    await task.astep("note", seen.append, "once")
    await task.asleep("nap", 0)
    return await task.await_signal("never", timeout=0)


@base.task
def bill() -> Any:
    task = mqlite.current_task()
    with transaction.atomic():
        row = task.using(on=connection).step("row", lambda: {7: Decimal("1.50")})
    task.gather("notes", [job(note, row)])
    return [row, str(row[7] * 2)]


@base.task
def render(number: int) -> Any:
    rows = [b"abc"], [b"abc", Decimal(1)], [b"\xff"]
    return mqlite.current_task().step("row", lambda: rows[number])


@base.task
def export(table: str) -> None:
    task = mqlite.current_task()
    for row in range(task.restore("row", 0), 2):
        seen.append(f"{table}{row}")
        task.checkpoint("row", row + 1)


@base.task
async def export_all() -> int:
    await mqlite.current_task().acheckpoint("row", 1)
    await export.acall("a")
    await sync_to_async(export.call)("b")
    return await mqlite.current_task().arestore("row")


@base.task
def fall_back() -> None:
    task = mqlite.current_task()
    with transaction.atomic():
        Group.objects.get_or_create(name="locked")
        with pytest.raises(ZeroDivisionError):
            task.using(on=connection).step("first", lambda: [seen.append("first"), 1 / 0])
        task.using(on=connection).step("second", seen.append, "second")
        if connection.vendor == "sqlite":
            with pytest.raises(mqlite.InTransaction):
                task.step("outside", seen.append, "outside")
    task.sleep("nap", 0)
    raise ExceptionGroup("group", [mqlite.Reject("Declined")])


@base.task
@task_options(aliases=["gone.tasks.moved", "short"])
def moved() -> str:
    return "found"


@base.task
@task_options(strict_steps=True)
def pay() -> None:
    def charge() -> None:
        seen.append("charged")
        error = LookupError()
        vars(error)["describe"] = lambda: "a function cannot be stored"
        raise error

    task = mqlite.current_task()
    try:
        task.step("card", charge)
    except LookupError as error:
        error.describe()
    task.step("invoice", int)
    task.sleep("nap", "1h")


@base.task
async def forget_await() -> None:
    _ = mqlite.current_task().asleep("nap", "1h")


tenant: ContextVar[str | None] = ContextVar("tenant", default=None)


def job_properties() -> dict[str, str | None]:
    running = mqlite.current_task().message
    return {"tenant": tenant.get() or (running and running.properties.get("tenant"))}


@base.task
def fan_out() -> None:
    mqlite.current_task().gather("children", [job(note)])
    note.enqueue()


def classes(result: Any) -> list[type]:
    return [error.exception_class for error in result.errors]


class Cases(SimpleTestCase):
    databases = {"default"}  # as a TransactionTestCase, without its slow flush

    def setUp(self) -> None:
        seen.clear()
        Group.objects.all().delete()
        self.mq = self.enterContext(task_backends["default"].open())
        for queue in ("default", "mail"):
            self.addCleanup(self.mq.delete_queue, queue, discard_messages=True)
        self.told: list[str] = []
        for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
            signal.connect(self.hear, sender=MqliteBackend)
            self.addCleanup(signal.disconnect, self.hear, sender=MqliteBackend)

    def hear(self, task_result: Any, **_: Any) -> None:
        """Notes the status that is told, if it is also the one that is stored."""
        if task_result.task.get_result(task_result.id).status == task_result.status:
            self.told.append(task_result.status)

    def configure(self, **options: Any) -> None:
        backend = settings.TASKS["default"] | {"OPTIONS": options}
        self.enterContext(self.settings(TASKS={"default": backend}))
        self.mq = self.enterContext(task_backends["default"].open())

    def worked(self, result: Any) -> Any:
        testing.work(self.mq)
        return result.task.get_result(result.id)

    def test_a_moved_task_runs_the_jobs_of_its_aliases(self) -> None:
        for alias in ("gone.tasks.moved", "short"):
            waiting = moved.get_result(self.mq.enqueue("default", subject=alias).id)
            assert self.worked(waiting).return_value == "found"
        with pytest.raises(mqlite.InvalidArgument, match="already belongs to"):
            task_options(aliases="short")(classes)

    def test_jobs_of_a_transaction_keep_their_order_and_their_limit(self) -> None:
        calls = [job(note, number) for number in range(3)]
        for call in calls:
            call.message.group_id, call.limit = "shop", mqlite.limit("shop", rate=2, per="1d")
        with transaction.atomic():
            jobs = self.mq.join(connection).enqueue_batch(calls)
        testing.work(self.mq)
        assert (seen, self.mq.get_job(jobs[2]).state) == ([0, 1], "limited")
        self.mq.set_limit("shop", rate=9)
        self.addCleanup(self.mq.reset_limit, "shop")
        self.mq.rerun_job(jobs[0])
        assert [each.group_id for each in self.mq.peek("default")] == ["shop"] * 2
        testing.work(self.mq)
        assert seen == [0, 1, 2, 0]

    def test_a_canceled_chain_runs_its_cleanup(self) -> None:
        cleanup = job(count_groups)
        [step] = self.mq.enqueue_batch(mqlite.chain(job(note), on_cancel=cleanup))
        self.mq.cancel_job(step)
        testing.work(self.mq)
        assert count_groups.get_result(cleanup.id).return_value == 0

    def test_properties_reach_children_and_follow_up_jobs(self) -> None:
        self.configure(PROPERTIES=f"{__name__}.job_properties")
        request = copy_context()
        request.run(tenant.set, "acme")
        request.run(async_to_sync(fan_out.aenqueue))
        note.enqueue()
        testing.work(self.mq)
        found = self.mq.list_jobs(properties={"tenant": "acme"})
        assert [each.subject for each in found] == [note.module_path] * 2 + [fan_out.module_path]

    def test_inherited_properties_reach_follow_up_jobs(self) -> None:
        self.configure(INHERIT_PROPERTIES=["tenant"])
        first = job(fan_out)
        first.message.properties |= {"tenant": "heir"}
        self.mq.enqueue_batch([first])
        testing.work(self.mq)
        assert len(self.mq.list_jobs(properties={"tenant": "heir"})) == 3

    def test_a_duplicate_of_a_paused_tenants_job_warns(self) -> None:
        self.configure(INHERIT_PROPERTIES=["tenant"])
        first = job(prompt, 1)
        first.message.properties |= {"tenant": "a"}
        self.mq.enqueue_batch([first])
        self.mq.pause_property("tenant", "a")
        self.addCleanup(self.mq.resume_property, "tenant", "a")
        with pytest.warns(UserWarning, match="differ in the property 'tenant'"):
            assert prompt.enqueue(1).id == first.id

    def test_a_job_carries_the_trace_of_its_enqueue(self) -> None:
        instrument(TracerProvider(shutdown_on_exit=False))
        self.addCleanup(uninstrument)
        note.enqueue()
        async_to_sync(note.aenqueue)()
        traced = ["traceparent" in each.properties for each in self.mq.peek("default")]
        assert traced == [True, True]

    def test_a_quota_holds_a_task(self) -> None:
        ids = [prompt.enqueue(tokens).id for tokens in (6, 7)]
        self.mq.maintain()  # On PostgreSQL, Django's transaction leaves the admission to a follow-up.
        jobs = map(self.mq.get_job, ids)
        assert [(each.cost, each.limited_by) for each in jobs] == [(6, ""), (7, "quota")]

    def test_strict_steps_does_not_call_a_step_again(self) -> None:
        result = self.worked(pay.enqueue())
        self.mq.deliver_now("default", [self.mq.get_job(result.id).seq_number])
        assert (self.worked(result).status, seen) == ("FAILED", ["charged"])

    def test_steps_have_their_own_attempts_and_a_gather_fails_fast(self) -> None:
        result = self.worked(hiccup.enqueue(3))
        assert (result.status, seen) == ("FAILED", [*"aabbccdd"])
        assert self.mq.get_job(result.id).children == {"failed": 1, "canceled": 3}

    def test_a_stranded_job_is_named_and_an_update_checks_its_names(self) -> None:
        self.worked(give_up.enqueue())
        waiting = fail.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(count=3)
        with task_backends["default"].open() as mq, self.assertLogs("mqlite.receiver") as logs:
            mq.workers.prepare(mq)
        assert (
            f"{waiting.id!r}: task {fail.module_path!r} has no parameter 'count'" in logs.output[0]
        )
        with pytest.raises(mqlite.InvalidArgument, match=r"'tmies' \(it has times, text\)"):
            self.mq.update_job(waiting.id, kwargs={"tmies": 3})

    def test_a_forgotten_await_fails_the_job(self) -> None:
        with pytest.warns(RuntimeWarning, match="never awaited"):
            result = self.worked(forget_await.enqueue())
        assert result.status == "FAILED"
        assert "NeverAwaited: asleep('nap')" in self.mq.get_job(result.id).error

    def test_invalid_properties_fail_the_system_check(self) -> None:
        for value in ("nowhere.function", "", {"tenant": "acme"}, asyncio.sleep):
            self.configure(PROPERTIES=value)
            with pytest.raises(CommandError, match="PROPERTIES of TASKS"):
                call_command("check")

    def test_an_argument_that_is_not_json_is_named(self) -> None:
        with pytest.raises(TypeError, match=r"Argument 'text' of .*fail, of type Group"):
            fail.enqueue(1, Group())

    def test_the_life_of_a_task(self) -> None:
        task = note.using(queue_name="mail", priority=7)
        result = task.enqueue((1, 2**70), to={1: "ä"})
        assert (result.status, result.attempts, result.started_at) == ("READY", 0, None)
        assert note.get_result(result.id) == result
        done = self.worked(result)
        assert (done.task, done.args, done.kwargs) == (task, [[1, 2**70]], {"to": {"1": "ä"}})
        assert (done.return_value, done.errors, done.attempts) == (1, [], 1)
        assert all(map(timezone.is_aware, (done.enqueued_at, done.started_at, done.finished_at)))
        assert self.told == ["READY", "RUNNING", "SUCCESSFUL"]
        result.refresh()
        assert result == done

    def test_a_task_that_reports_progress_keeps_its_start_time_and_worker(self) -> None:
        cases = [
            (report.enqueue("return", "halfway"), "SUCCESSFUL", 0),
            (report.enqueue("return", ""), "SUCCESSFUL", 0),
            (report.enqueue("retry", "halfway"), "SUCCESSFUL", 1),
            (report.enqueue("fail", "halfway"), "FAILED", 2),
            (report.enqueue("wait", "halfway"), "READY", 0),
        ]
        call_command("mqlite_worker", until_empty=True)  # `testing.work` measures no times.
        for result, status, errors in cases:
            result.refresh()
            assert (result.status, len(result.errors)) == (status, errors)
            assert self.mq.get_job(result.id).note == result.args[1]
            assert result.worker_ids[-1].startswith(f"{socket.gethostname()}:{os.getpid()}")
            assert abs(result.started_at - result.enqueued_at) < timedelta(minutes=5)
            if result.finished_at:
                last_attempt = self.mq.attempts(result.id)[-1]
                assert result.started_at.timestamp() == last_attempt.started_at_ms / 1000

    def test_an_update_replaces_a_positional_argument(self) -> None:
        result = fail.enqueue(9)
        self.mq.update_job(result.id, kwargs={"times": 0})
        done = self.worked(result)
        assert (done.return_value, done.args, done.kwargs) == (1, [0], {})

    def test_a_rerun_replaces_a_positional_argument(self) -> None:
        result = self.worked(note.enqueue("old", to="a"))
        corrected = self.mq.rerun_job(result.id, kwargs={"to": "b"})
        assert self.worked(note.get_result(corrected.id)).kwargs == {"to": "b"}
        result = self.worked(fail.enqueue(9))
        rerun = result
        for kwargs in ({"times": 0}, None):
            job = self.mq.rerun_job(rerun.id, kwargs=kwargs)
            rerun = self.worked(fail.get_result(job.id))
            assert (rerun.status, rerun.args, rerun.kwargs) == ("SUCCESSFUL", [0], {})
        assert fail.get_result(result.id).args == [9]

    def test_a_task_with_steps_waits_for_children_and_a_signal(self) -> None:
        result = order_flow.enqueue("buyers")
        waiting = self.worked(result)
        assert (waiting.status, waiting.errors, seen) == ("READY", [], ["a", "b"])
        with transaction.atomic():
            send_signal(order_flow, result.id, "approved", "rolled back")
            transaction.set_rollback(True)
        with self.assertLogs("mqlite.hints") as logs:
            send_signal(order_flow, result.id, "approve", "yes")
        assert "waits for the signal 'approved'" in logs.output[0]
        assert not send_signal(order_flow, result.id, "approved", "yes").duplicate
        done = self.worked(result)
        assert (done.return_value, done.attempts, done.errors) == ([2, 1, "yes"], 1, [])

    def test_a_task_emits_events_also_inside_its_transaction(self) -> None:
        for fails in (False, True):
            result = self.worked(narrate.enqueue(fails))
            events = get_job(narrate, result.id).events()
            assert [event.value for event in events] == [*range(2500), "last"]

        async def read_last() -> Any:
            job = get_job(narrate, result.id)
            return [event.value async for event in job.aevents()][-1], (await job.astatus()).state

        assert async_to_sync(read_last)() == ("last", "failed")
        with pytest.raises(mqlite.InvalidArgument, match="no parameter 'fail'"):
            get_job(narrate, result.id).rerun(kwargs={"fail": False})
        again = get_job(narrate, result.id).rerun(kwargs={"fails": False})
        assert self.worked(narrate.get_result(again.id)).return_value == again.result() == "done"

    def test_a_retry_clears_the_timeout_of_an_async_task(self) -> None:
        result = nap.enqueue()
        assert classes(self.worked(result)) == [TimeoutError]
        send_signal(nap, result.id, "never", "after all")
        self.mq.retry_job(result.id)
        assert (self.worked(result).return_value, seen) == ("after all", ["once"])

    def test_a_step_keeps_its_types_and_the_task_may_pass_them_on_as_json(self) -> None:
        assert self.worked(bill.enqueue()).return_value == [{"7": "1.50"}, "3.00"]
        assert seen == [{"7": "1.50"}]

    def test_a_task_may_return_the_bytes_of_a_step(self) -> None:
        returned = [self.worked(render.enqueue(number)).return_value for number in range(2)]
        assert returned == [["abc"], ["abc", "1"]]
        [error] = self.worked(render.enqueue(2)).errors  # Django accepts only UTF-8.
        assert error.exception_class is ValueError

    def test_a_task_that_is_called_directly_does_not_share_the_callers_checkpoints(self) -> None:
        assert self.worked(export_all.enqueue()).return_value == 1
        assert seen == ["a0", "a1", "b0", "b1"]

    def test_a_handled_error_is_replayed_and_a_group_has_its_outcome(self) -> None:
        result = self.worked(fall_back.enqueue())
        assert (self.mq.get_job(result.id).error, seen) == ("Declined", ["first", "second"])

    def test_a_task_is_part_of_the_transaction(self) -> None:
        with transaction.atomic():
            kept = note.enqueue("kept")
            with transaction.atomic():
                note.enqueue("savepoint")
                transaction.set_rollback(True)
            assert note.get_result(kept.id).args == ["kept"]
            assert self.mq.stats("default").total == 0
        with transaction.atomic():
            lost = note.enqueue("rolled back")
            transaction.set_rollback(True)
        with pytest.raises(exceptions.TaskResultDoesNotExist):
            self.worked(lost)
        assert seen == ["kept"]

    def test_reading_a_result_holds_up_nobody_and_spoils_no_transaction(self) -> None:
        result = note.enqueue()
        with transaction.atomic():
            result.refresh()
            no_task = self.mq.enqueue("default")
            for unknown in ("none", "", "\0", "x" * 999, no_task.id):
                with pytest.raises(exceptions.TaskResultDoesNotExist):
                    note.get_result(unknown)
            Group.objects.create(name="a")
        assert Group.objects.count() == 1

    def test_the_projects_own_commits_cause_no_warning(self) -> None:
        Group.objects.create(name="a")
        connection.close()
        self.mq.send("default")
        assert "configure" not in str(self.mq.status().warnings)

    def test_priority_and_run_after(self) -> None:
        due = timezone.now().replace(microsecond=0) + timedelta(days=1)
        later = note.using(run_after=due).enqueue("later")
        note.using(run_after=due - timedelta(days=2)).enqueue("past")
        for priority in (-100, 100):
            note.using(priority=priority).enqueue(priority)
        assert self.worked(later) == later
        assert seen == [100, "past", -100]
        assert self.mq.get_job(later.id).due_at_ms == due.timestamp() * 1000

    def test_without_time_zones(self) -> None:
        with self.settings(USE_TZ=False):
            due = datetime(2200, 1, 1)
            result = note.using(run_after=due).enqueue()
            assert timezone.is_naive(result.enqueued_at)
            assert self.mq.get_job(result.id).due_at_ms == due.timestamp() * 1000

    def test_async(self) -> None:
        Group.objects.create(name="a")
        result = async_to_sync(count_groups.aenqueue)()
        testing.work(self.mq)
        assert async_to_sync(count_groups.aget_result)(result.id).return_value == 1

    def test_a_failure_is_final_until_it_is_redriven(self) -> None:
        failed = self.worked(fail.enqueue(1, "ä" * 20_000 + "the end"))
        assert (failed.status, classes(failed), failed.args[0]) == ("FAILED", [KeyError], 1)
        assert failed.errors[0].traceback.endswith("the end'\n")
        assert self.told == ["READY", "RUNNING", "FAILED"]
        [group] = self.mq.failure_groups()
        assert (group.task, group.error_type) == (fail.module_path, "KeyError"), group
        assert group.location.endswith(" in fail"), group
        assert self.mq.retry_matching(group=group) == 1
        assert fail.get_result(failed.id).status == "READY"
        self.worked(failed)
        self.mq.purge("default")
        assert classes(fail.get_result(failed.id)) == [KeyError]

    def pause_s(self, result: Any) -> float:
        """Fails an attempt, and returns the pause before the next one."""
        assert self.worked(result).status == "READY"
        [message] = self.mq.peek("default")
        self.mq.deliver_now("default", [message.seq_number])
        failure = self.mq.failures("default", message.seq_number)[-1]
        return (message.visible_at_ms - failure.failed_at_ms) / 1000

    def test_attempts_have_pauses_unless_the_queue_has_its_own(self) -> None:
        self.configure(ATTEMPTS=4)
        result = fail.enqueue(9)
        assert self.pause_s(result) >= 1.5
        assert self.pause_s(result) >= 3
        self.mq.update_queue("default", retry_initial_delay="1h")
        assert self.pause_s(result) >= 3600

    def test_a_plain_message_runs_no_task_of_another_queue(self) -> None:
        for queue in ("mail", "default"):
            self.mq.send(queue, json={"args": [queue]}, subject=note.module_path)
        note.using(queue_name="mail").enqueue("job")
        assert testing.work(self.mq)["mail"].released == 1
        assert sorted(seen) == ["default", "job"]

    def test_attempts(self) -> None:
        self.configure(ATTEMPTS=3, QUEUE={"retry_initial_delay": 0})
        done = self.worked(fail.enqueue(2))
        assert seen == [(1, "RUNNING", 0), (2, "RUNNING", 1), (3, "RUNNING", 2)]
        assert (done.return_value, done.attempts, classes(done)) == (3, 3, [KeyError] * 2)
        assert self.told == ["READY", "RUNNING", "RUNNING", "RUNNING", "SUCCESSFUL"]
        assert classes(self.worked(fail.enqueue(3))) == [KeyError] * 3

    def test_a_task_that_rejects_is_not_retried(self) -> None:
        self.configure(ATTEMPTS=3)
        failed = self.worked(give_up.enqueue())
        assert (failed.status, classes(failed)) == ("FAILED", [mqlite.Reject])

    def test_a_queue_keeps_the_settings_that_the_option_omits(self) -> None:
        self.configure(QUEUE={"dlq_max_age": "14d"})
        with self.assertNoLogs("mqlite", "WARNING"):
            self.configure(QUEUE={"dlq_max_count": 1000})
        configs = [queue.config for queue in self.mq.list_queues()]
        assert {(each.dlq_max_age_ms, each.dlq_max_count) for each in configs} == {
            (14 * 86_400_000, 1000)
        }

    def test_a_missing_queue_asks_for_migrate(self) -> None:
        with self.settings(TASKS={"default": settings.TASKS["default"] | {"QUEUES": ["new"]}}):
            task = note.using(queue_name="new")
            with pytest.raises(mqlite.NotFound, match=r"manage\.py migrate"):
                task.enqueue()

    def test_missing_tables_ask_for_migrate(self) -> None:
        if connection.vendor == "postgresql":  # only there can a second backend lack them
            backend = MqliteBackend("other", {"OPTIONS": {"SCHEMA": "unmigrated"}})
            with pytest.raises(mqlite.SchemaMismatch, match=r"manage\.py migrate"):
                backend.get_result("any")

    def test_a_task_is_refused_if_its_path_names_another(self) -> None:
        impostor = base.task(wraps(note.func)(lambda: None))
        with pytest.raises(mqlite.InvalidArgument, match="names another task"):
            impostor.enqueue()

    def test_a_task_outlives_two_workers(self) -> None:
        for lost, status in ((2, "SUCCESSFUL"), (3, "FAILED")):
            result = note.enqueue()
            for _ in range(lost):
                self.mq.receive("default")[0].abandon()
            result = self.worked(result)
            assert (result.status, classes(result)) == (status, [mqlite.JobFailed] * lost)

    def test_tasks_that_misbehave(self) -> None:
        errors = {"object": TypeError, "large": mqlite.MessageTooLarge, "exit": SystemExit}
        for how, error in errors.items():
            assert classes(self.worked(misbehave.enqueue(how))) == [error]

    def test_arguments(self) -> None:
        for value, error in ((object(), TypeError), (float("nan"), ValueError)):
            with pytest.raises(error):
                note.enqueue(value)
        with pytest.raises(mqlite.MessageTooLarge):  # before normalizing, which refuses a set
            note.enqueue("x" * 3_000_000, {1})
        done = self.worked(note.enqueue("x" * 100_000))
        assert (seen, done.return_value, done.args) == (["x" * 100_000], 1, [])

    def test_canceled_as_it_runs(self) -> None:
        result = self.worked(be_canceled.enqueue())
        assert (result.status, classes(result)) == ("FAILED", [mqlite.JobFailed])
        assert "never mind" in result.errors[0].traceback
        assert self.told == ["READY", "RUNNING"]

    def test_only_tasks_are_called(self) -> None:
        self.configure(UNKNOWN_WAIT=0)
        for path in ("os.abort", "no.such", ""):
            self.mq.enqueue("default", subject=path)
        self.mq.enqueue("default", "no JSON", subject=note.module_path)
        assert testing.work(self.mq)["default"].rejected == 4

    def test_an_unknown_task_waits_uncounted(self) -> None:
        job = self.mq.enqueue("default", subject=f"{__name__}.added_later")
        assert testing.work(self.mq)["default"].released == 1
        assert (self.mq.get_job(job).state, self.mq.get_job(job).attempts) == ("scheduled", 0)

    def test_a_task_has_options_of_its_own(self) -> None:
        result = picky.enqueue("key")
        assert picky.enqueue(kind="key").id == result.id
        for _ in range(2):
            assert self.worked(result).status == "READY"
            self.mq.deliver_now("default", [self.mq.get_job(result.id).seq_number])
        assert classes(self.worked(result)) == [KeyError] * 3
        assert seen == [(1, 3), (2, 3), (3, 3)]
        assert classes(self.worked(picky.enqueue("os"))) == [OSError]
        assert "Traceback" not in self.mq.get_job(result.id).error

    def test_a_task_without_retries_does_not_outlive_its_worker(self) -> None:
        result = leap_day.enqueue()
        self.mq.receive("default")[0].abandon()
        assert self.worked(result).status == "FAILED"

    def test_a_periodic_task_keeps_its_result(self) -> None:
        testing.work(self.mq)
        run = self.mq.run_schedule(leap_day.module_path)
        testing.work(self.mq)
        result = leap_day.get_result(run.message_id)
        assert (result.return_value, result.task.priority) == ("leapt", 5)

    def test_a_task_that_an_earlier_version_left_waiting_still_runs(self) -> None:
        job = self.mq.enqueue("default", json={"args": ["old"]}, subject=note.module_path)
        self.mq.receive("default")[0].abandon(error="builtins.KeyError: Traceback\n")
        done = self.worked(note.get_result(job.id))
        assert (done.return_value, classes(done), seen) == (1, [KeyError], ["old"])

    def test_a_schedule_runs_a_task(self) -> None:
        self.mq.create_schedule(
            "rare", queue="default", cron="0 3 29 2 *", subject=note.module_path, json={"args": [7]}
        )
        self.mq.run_schedule("rare")
        assert (testing.work(self.mq)["default"].completed, seen) == (1, [7])

    def test_mistakes_in_the_settings(self) -> None:
        for params, said in (
            ({"OPTIONS": {"RETRIES": 1}}, "RETRIES.*known are DATABASE"),
            ({"OPTIONS": {"ATTEMPTS": 0}}, ">= 1.*ATTEMPTS"),
            ({"OPTIONS": {"ATTEMPTS": 2, "QUEUE": {"max_delivery_count": 1}}}, "at least ATT"),
            ({"OPTIONS": {"DATABASE": "none"}}, "PostgreSQL or a SQLite file"),
            ({"OPTIONS": {"RETAIN": "1 month"}}, "OPTIONS.*RETAIN"),
            ({"OPTIONS": {"QUEUE": {"retries": 1}}}, "OPTIONS.*'retries'"),
            ({"OPTIONS": {"QUEUE": {"dlq_max_age": -1}}}, "OPTIONS.*dlq_max_age.*use None"),
            ({"OPTIONS": {"WORKER": {"threads": 1}}}, "OPTIONS.*'threads'"),
            ({"QUEUES": []}, "must name the queues"),
        ):
            with pytest.raises(ImproperlyConfigured, match=said):
                MqliteBackend("other", params).open()
        with self.settings(INSTALLED_APPS=[]):
            assert [error.id for error in task_backends["default"].check()] == ["mqlite.E001"]
        assert "p&ss" not in repr(self.mq) + repr(self.mq.status())
