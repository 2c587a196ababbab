"""A plain hook's transaction rolls back at `raise Complete`, so the worker warns."""

import asyncio

import pytest

import mqlite
from mqlite import testing
from mqlite.runtime.single_warnings import process_warnings

ADVICE = "use `return` instead"


@pytest.fixture(autouse=True)
def _():
    process_warnings.reset()


def plain_hook(message):
    yield


async def async_hook(message):
    yield


def raises(message):
    raise mqlite.Complete


async def raises_async(message):
    raise mqlite.Complete


@pytest.mark.parametrize("options", [{}, {"batch": 2}])
@pytest.mark.parametrize(
    ("hook", "handler", "warnings"),
    [
        (plain_hook, raises, 2),
        (plain_hook, raises_async, 2),
        (async_hook, raises_async, 0),
        (plain_hook, lambda message: mqlite.Complete(), 0),
    ],
)
def test_each_handler_gets_one_warning(hook, handler, warnings, options, caplog):
    workers = mqlite.Workers()
    workers.around_job(hook)
    for name in "billing", "search":
        workers.subscriber("orders", name, **options)(handler)

    async def work():
        async with await mqlite.open_async(":memory:") as mq:
            with mq.blocking() as blocking:
                workers.prepare(blocking)
            await mq.publish_batch("orders", ["a", "b", "c"])
            return await testing.work_async(mq, workers)

    assert asyncio.run(work())["billing"].completed == 3
    assert caplog.text.count(ADVICE) == warnings


@pytest.mark.parametrize("has_hook", [True, False])
def test_each_task_gets_one_warning_if_the_app_has_a_hook(has_hook, caplog):
    app = mqlite.App()
    if has_hook:
        app.around_job(plain_hook)
    tasks = [app.task(raises, name="plain"), app.task(raises_async, name="async")]
    with testing.open_app(app):
        for task in tasks * 2:
            task.enqueue(1).result()
    assert caplog.text.count(ADVICE) == (2 if has_hook else 0)
