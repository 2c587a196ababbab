"""Options of tasks and calls, keys, chains and the context."""

import asyncio
import subprocess
import sys
from decimal import Decimal

import pytest

import mqlite
from mqlite import testing


def states(*jobs):
    return [job.status().state for job in jobs]


def test_sync_and_async_tasks_share_a_queue_and_serve_both_kinds_of_callers(app):
    @app.task
    def double(n: int) -> int:
        return 2 * n

    @app.task()
    async def half(n: int) -> Decimal:
        await mqlite.current_task().areport_progress(0.5)
        return Decimal(n) / 2

    async def main():
        jobs = await half.aenqueue(1), *await app.aenqueue_batch([double.job(2)])
        return [await job.aresult("1s") for job in jobs]

    assert (double.enqueue(1).result(), half.enqueue(3).result()) == (2, Decimal("1.5"))
    assert asyncio.run(main()) == [Decimal("0.5"), 4]
    assert (double(4), asyncio.run(half(4))) == (8, 2)
    assert [queue.name for queue in app.mq.list_queues()] == ["default"]


def test_priority_delay_and_expiry(app):
    ran = []
    note = app.task(name="note", priority=1, ttl="1m")(lambda text: ran.append(text))
    note.enqueue("usual")
    note.using(priority=5).enqueue("urgent")
    delayed = note.using(delay="1h").enqueue("delayed")
    assert testing.work(app)["default"].completed == 2
    assert ran == ["urgent", "usual"]
    with pytest.raises(TimeoutError, match="still scheduled"):
        delayed.result("59m")
    testing.later(app, "62m")
    with pytest.raises(mqlite.JobFailed, match="TTLExpired"):
        delayed.result()


def test_unique_keys_come_from_arguments_and_belong_to_the_task(app):
    whole = app.task(name="whole", unique=True)(lambda user, tags=None, force=False: None)
    by_user = app.task(name="by user", unique="{user}")(lambda user, text="": None)
    by_code = app.task(name="by code", unique=lambda user: user or None)(lambda user: None)
    first = whole.enqueue(1, {"a": 1, "b": 2})
    again = whole.enqueue(tags={"b": 2, "a": 1}, user=1, force=False)
    assert (again.id, again.duplicate, whole.enqueue(2).duplicate) == (first.id, True, False)
    for user in (1, "long\n" * 100):
        assert [by_user.enqueue(user, text).duplicate for text in "ab"] == [False, True]
    assert [by_code.enqueue(user).duplicate for user in (1, 1, 0, 0)] == [False, True, False, False]
    assert not by_user.using(unique="{literal}").enqueue(1).duplicate


def test_debounce_runs_once_with_the_last_arguments(app):
    index = app.task(name="index", unique="{doc}", debounce="5s")(lambda doc, text: text)
    [job] = {index.enqueue(7, text).id for text in ("a", "ab", "abc")}
    assert index.get_job(job).result() == "abc"


def test_max_debounce_bounds_the_wait_and_goes_with_debounce(app):
    index = app.task(name="index", debounce="5s", max_debounce="2s")(lambda doc: None)
    status = index.enqueue(1).status()
    assert status.due_at_ms - status.enqueued_at_ms == 2000
    assert states(index.using(debounce=None).enqueue(2)) == ["queued"]
    with pytest.raises(mqlite.InvalidArgument, match="max_debounce needs debounce"):
        app.task(name="other", max_debounce="2s")(lambda: None)


@pytest.mark.slow
def test_a_failure_task_gets_all_failed_jobs_oldest_first(app):
    fail = app.task(name="fail")(lambda: None)

    @app.task
    def alert() -> list[int]:
        return [job.seq_number for job in mqlite.current_task().failed_jobs()]

    group = [fail.using(ttl="1s").job() for _ in range(1001)]
    *_, handler = app.enqueue_batch(mqlite.chain(group, on_failure=alert.job()))
    testing.later(app, "2s")
    assert handler.result() == [*range(1, 1002)]


@pytest.mark.costly
def test_limits_have_keys_from_arguments(app):
    limit = mqlite.limit("customer:{customer}", rate=1, per="1m")
    export = app.task(name="export", limit=limit)(lambda customer: None)
    single = app.task(name="single", limit=1)(lambda: None)
    jobs = app.enqueue_batch(
        [export.job(1), export.job(1), export.job(2), single.job(), single.job()]
    )
    assert states(*jobs) == ["queued", "limited", "queued", "queued", "limited"]
    assert jobs[1].status().limit_key == "customer:1"
    jobs[1].result("2m")


def test_a_batch_is_enqueued_whole_or_not_at_all(app):
    task = app.task(name="t")(lambda text: None)
    with pytest.raises(mqlite.MessageTooLarge):
        app.enqueue_batch([task.job("small"), task.job("x" * 2**20)])
    assert app.mq.list_jobs() == []


def test_a_chain_passes_typed_results_and_runs_its_failure_task(app):
    @app.task(retries=0)
    def price(text: str) -> Decimal:
        return Decimal(text)

    @app.task
    def total() -> Decimal:
        return sum(mqlite.current_task().inputs())

    @app.task
    async def alert() -> list[str]:
        return [job.subject for job in await mqlite.current_task().afailed_jobs()]

    def start(*texts):
        steps = mqlite.chain(map(price.job, texts), total.job(), on_failure=alert.job())
        return app.enqueue_batch(steps)[-2:]

    last, handler = start("1.5", "2")
    assert (last.result(), states(handler)) == (Decimal("3.5"), ["canceled"])
    last, handler = start("1.5", "none")
    assert (handler.result(), states(last)) == ([price.name], ["canceled"])
    assert total.using(after=price.using(delay="1h").enqueue("4")).enqueue().result() == 4


def test_current_task_gives_the_id_attempt_and_progress(app):
    @app.task(retries=2)
    def work():
        context = mqlite.current_task()
        context.report_progress(0.25, "reading")
        if context.id and context.attempt < 2:
            raise OSError
        seen = context.id and app.get_job(context.id).status().note
        return [context.id, context.attempt, context.max_attempts, context.canceled, seen]

    job = work.enqueue()
    assert job.result() == [job.id, 2, 3, False, "reading"]
    assert work() == ["", 1, 1, False, ""]


def test_a_call_may_go_to_any_queue_of_the_app():
    app = mqlite.App(queues=["fast"])
    task = app.task(name="t")(lambda: mqlite.current_task().message.queue)
    with testing.open_app(app):
        assert task.using(queue="fast").enqueue().result() == "fast"
        with pytest.raises(mqlite.InvalidArgument, match="no worker of this app"):
            task.using(queue="fats")


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"max_retries": 1}, "unknown option 'max_retries'.* retries, "),
        ({"retries": -1}, "retries must be an integer"),
        ({"retry_on": "OSError"}, "retry_on must be"),
        ({"retry_on": int}, "retry_on must be"),
        ({"backoff": "soon"}, "backoff"),
        ({"timeout": 0}, "timeout must be positive"),
        ({"ttl": "never"}, "ttl"),
        ({"priority": 5000}, "priority"),
        ({"unique": "{usr}"}, "not a parameter of t; it has: user"),
        ({"unique": "{"}, "not a valid template"),
        ({"limit": "2/s"}, "limit must be"),
        ({"queue": ""}, "queue"),
        ({"cron": "0 3 * * *"}, "called without arguments"),
        ({"cron": "*/90 * * * *"}, "larger than the minute field"),
        ({"cron": "0 */36 * * *"}, "larger than the hour field"),
        ({"cron": "0 3 * * *", "timezone": "Mars"}, "timezone"),
        ({"cron": "0 3 * * *", "every": "1h"}, "either cron or every"),
        ({"every": "10ms"}, "whole seconds"),
    ],
)
def test_a_wrong_option_is_refused_where_the_task_is_declared(options, said):
    with pytest.raises(mqlite.InvalidArgument, match=said):
        mqlite.App().task(name="t", **options)(lambda user: None)


def test_a_name_is_taken_once(app):
    app.task(name="t")(lambda: 1)
    with pytest.raises(mqlite.InvalidArgument, match="already a task 't'"):
        app.task(name="t")(lambda: 2)
    with pytest.raises(mqlite.InvalidArgument, match="give it one with name="):
        app.task(lambda: 2)


@pytest.mark.slow
@pytest.mark.parametrize("how", [["shop/jobs.py"], ["-m", "shop.jobs"], ["-c", "import shop.jobs"]])
def test_a_name_is_the_same_in_a_script(tmp_path, how):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    source = "import mqlite\n@mqlite.App().task\ndef send(): ...\nprint(send.name)"
    (tmp_path / "shop/jobs.py").write_text(source)
    assert subprocess.check_output([sys.executable, *how], cwd=tmp_path) == b"shop.jobs.send\n"
    assert not (tmp_path / "mq.db").exists()


def test_the_test_helpers_refuse_an_app_on_its_real_database():
    with pytest.raises(mqlite.InvalidArgument, match="open_app"):
        testing.work(mqlite.App())
