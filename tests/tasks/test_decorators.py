"""A job runs the callable that was enqueued, as a direct call would."""

import asyncio
import functools
import importlib
import runpy
import sys
from datetime import date

import pytest

import mqlite
from mqlite import testing

DAY = date(2030, 1, 2)


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def shows_call(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return f"{args} {kwargs} {function(*args, **kwargs)}"

    return wrapper


def session_first(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function("s", *args, **kwargs)

    return wrapper


def session_by_keyword(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, session="s", **kwargs)

    return wrapper


def session_unless_given(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        kwargs.setdefault("session", "s")
        return function(*args, **kwargs)

    return wrapper


def session_by_helper(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **dict(kwargs, session="s"))

    return wrapper


def session_in_thread(function):
    @functools.wraps(function)
    async def wrapper(*args, **kwargs):
        return await asyncio.to_thread(function, "s", *args, **kwargs)

    return wrapper


def renames(function):
    @functools.wraps(function)
    def wrapper(when, n=5):
        return function("s", when, n)

    return wrapper


def consumes(function):
    @functools.wraps(function)
    def wrapper(*args, loud=False, **kwargs):
        return f"{kwargs.pop('prefix', '')} {loud} {function(*args, **kwargs)}"

    return wrapper


def mentions_method(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        assert (lambda: kwargs.get)()("missing") is None
        return function(*args, **kwargs)

    return wrapper


def blocks(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return asyncio.run(function(*args, **kwargs))

    return wrapper


class SessionObject:
    def __init__(self, function):
        functools.update_wrapper(self, function)
        self.function = function

    def __call__(self, *args, **kwargs):
        return self.function("s", *args, **kwargs)


def plain(day: date, n: int = 1) -> str:
    return f"{day.year} {n}"


async def awaited(day: date, n: int = 1) -> str:
    await asyncio.sleep(0)
    return plain(day, n)


def first(session: asyncio.Lock, day: date, n: int = 1) -> str:
    return f"{session} {plain(day, n)}"


def last(day: date, n: int = 1, *, session: str) -> str:
    return f"{session} {plain(day, n)}"


class Shop:
    @session_by_keyword
    def method(self, day: date, n: int = 1, *, session: str) -> str:
        return last(day, n, session=session)

    @logged
    async def __call__(self, day: date, n: int = 1) -> str:
        return plain(day, n)


CALLABLES = {
    "async under a plain wrapper": logged(logged(awaited)),
    "async run by its wrapper": blocks(awaited),
    "async behind a lambda": functools.wraps(awaited)(lambda *a, **k: (0, awaited(*a, **k))[1]),
    "reads args and kwargs": shows_call(plain),
    "mentions a method of kwargs": mentions_method(plain),
    "supplies the first": session_first(first),
    "supplies a keyword": session_by_keyword(last),
    "supplies a default": session_unless_given(last),
    "supplies through a helper": session_by_helper(last),
    "supplies in a thread": session_in_thread(first),
    "stacked": shows_call(consumes(session_first(logged(first)))),
    "cached": functools.cache(plain),
    "class-based": SessionObject(first),
    "method": Shop().method,
    "object": Shop(),
    "partial": functools.partial(shows_call(first), "s"),
    "named partial": functools.update_wrapper(functools.partial(first, "s"), first),
}


def directly(function, *args, **kwargs):
    result = function(*args, **kwargs)
    return asyncio.run(result) if asyncio.iscoroutine(result) else result


@pytest.mark.parametrize("kind", CALLABLES)
@pytest.mark.filterwarnings("ignore:unique of t may use the wrong arguments")
def test_a_job_does_what_the_direct_call_does(app, kind):
    task = app.task(name="t", retries=0, unique="{day}")(CALLABLES[kind])
    for args, kwargs in [
        ((DAY,), {}),
        ((DAY, 2), {}),
        ((DAY,), {"n": 2}),
        ((), {"n": 2, "day": DAY}),
    ]:
        assert task.enqueue(*args, **kwargs).result() == directly(task, *args, **kwargs)
    assert not task.enqueue(DAY).duplicate
    assert not task.enqueue(date(2031, 1, 1)).duplicate
    assert task.enqueue(day=DAY, n=7).duplicate


def test_a_wrapper_has_parameters_of_its_own(app):
    task = app.task(name="a")(consumes(plain))
    assert task.enqueue(DAY, loud=True, prefix=">").result() == "> True 2030 1"
    assert app.task(name="b")(renames(first)).enqueue(when=DAY).result() == "s 2030 5"


def test_a_wrapper_may_change_the_result(app):
    @app.task
    @shows_call
    def count() -> int:
        return 1

    assert count.enqueue().result() == "() {} 1"


@pytest.mark.parametrize("function", [logged(plain), session_first(first), functools.cache(plain)])
def test_a_wrong_call_of_a_decorated_task_is_refused(app, function):
    task = app.task(function)
    with pytest.raises(TypeError, match="missing a required argument: 'day'"):
        task.enqueue()
    with pytest.raises(TypeError, match="unexpected keyword argument 'm'"):
        task.enqueue(DAY, m=1)
    with pytest.raises(mqlite.InvalidArgument, match="argument 'n'"):
        task.enqueue(DAY, "two")


def test_generators_and_unreadable_signatures_are_refused_as_tasks(app):
    def pages():
        yield 1

    with pytest.raises(mqlite.InvalidArgument, match="generator"):
        app.task(logged(pages))
    with pytest.raises(mqlite.InvalidArgument, match="cannot read the parameters"):
        app.task(functools.partial(plain, unknown=1), name="t")


def test_waiting_jobs_of_a_decorated_task_survive_a_new_parameter(app):
    def newer(day: date, zone: str = "UTC", n: int = 1) -> str:
        return f"{zone} {n}"

    older = mqlite.App(app.mq).task(name="t")(logged(plain))
    app.task(name="t")(logged(newer))
    app.prepare()
    assert app.get_job(older.enqueue(DAY, 2).id).result() == "UTC 2"


def test_a_job_of_the_previous_release_is_called_by_position(app):
    app.task(name="t")(renames(first))
    app.task(name="u")(shows_call(lambda n: n))
    app.prepare()
    job = app.mq.enqueue("default", json={"kwargs": {"n": 1}}, subject="u")
    assert app.get_job(job.id).result() == "(1,) {} 1"
    job = app.mq.enqueue("default", json={"kwargs": {"when": "2030-01-02"}}, subject="t")
    assert app.get_job(job.id).result() == "s 2030 5"


def test_handlers_work_under_decorators():
    seen, workers = [], mqlite.Workers()

    @workers.worker("q", type=date)
    @logged
    @session_first
    async def handle(session, day):
        seen.append((session, day))

    async def main():
        async with await mqlite.open_async(":memory:", clock=mqlite.ManualClock()) as mq:
            await mq.create_queue("q")
            await handle.send(mq, DAY)
            await testing.work_async(mq, workers)

    asyncio.run(main())
    assert (seen, workers.needs_loop) == ([("s", DAY)], True)


@pytest.mark.parametrize("function", [plain, awaited])
def test_hooks_and_retry_functions_see_the_current_task(app, function):
    seen = []

    def look(_=None):
        task = mqlite.current_task()
        seen.append((task.id, task.name, task.attempt, task.max_attempts))
        return True

    @app.around_job
    @logged
    def hook(message):
        look()
        yield
        look()
        if len(seen) == 2:
            raise ConnectionError

    job = app.task(name="t", retries=1, retry_on=look)(function).enqueue(DAY)
    job.result()
    assert seen == [(job.id, "t", attempt, 2) for attempt in (1, 1, 1, 2, 2)]
    assert mqlite.current_task().id == ""


MODULE = """
import functools
from shared_app import app
class Gateway:
    def charge(self): return {version}
    @classmethod
    def purge(cls): ...
class Orders(Gateway): ...
def export(): return {version}
def wrapped(function): return functools.wraps(function)(lambda: function())
"""


@pytest.fixture
def load(app, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "shared_app", type("Module", (), {"app": app}))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.syspath_prepend(tmp_path)

    def load(source, version=1):
        (tmp_path / "shop_jobs.py").write_text(MODULE.format(version=version) + source)
        importlib.invalidate_caches()
        known = sys.modules.get("shop_jobs")
        return importlib.reload(known) if known else importlib.import_module("shop_jobs")

    yield load
    sys.modules.pop("shop_jobs", None)


@pytest.mark.parametrize(
    "source",
    [
        "app.task(Gateway().charge); app.task(Gateway().charge)",
        "app.task(Gateway.purge); app.task(Orders.purge)",
        "app.task(wrapped(export)); app.task(wrapped(export))",
        "app.task(export); app.task(wrapped(export))",
        "app.task(export)\n@app.task\ndef export(): return 0",
        "for n in 1, 2:\n  @app.task\n  def each(n=n): ...",
        "for _ in 1, 2: app.task(functools.update_wrapper(functools.partial(export), export))",
    ],
)
def test_two_callables_never_share_a_name(load, source):
    with pytest.raises(mqlite.InvalidArgument, match="already a task"):
        load(source)


@pytest.mark.parametrize("task", ["export", "wrapped(export)", "Gateway().charge"])
def test_a_module_can_be_loaded_again(load, app, task):
    source = f"task = app.task({task})"
    load(source)
    module = load(source, version=2)
    assert module.task.enqueue().result() == 2
    del sys.modules["shop_jobs"]
    assert load(source, version=3).task.enqueue().result() == 3
    assert runpy.run_path(module.__file__, run_name="__main__")["task"].enqueue().result() == 3
    assert len(app.tasks) == 1


def test_a_function_can_be_entered_again_in_an_interactive_session(app):
    session = {"app": app, "__name__": "notebook"}
    for version in 1, 2:
        exec(f"@app.task\ndef export(): return {version}", session)
    assert session["export"].enqueue().result() == 2


def test_one_function_may_be_declared_twice_but_has_one_retry_policy(app):
    app.task(plain)
    app.task(plain, queue="urgent", priority=5)
    with pytest.warns(UserWarning, match="declared again with another retries"):
        app.task(plain, retries=0)


def test_a_debounced_job_is_called_as_its_last_call_was(app):
    task = app.task(unique="{day}", debounce="1s", name="t")(shows_call(plain))
    task.enqueue(DAY, 1)
    assert task.using(properties={"a": "b"}).enqueue(DAY, n=2).result() == task(DAY, n=2)
