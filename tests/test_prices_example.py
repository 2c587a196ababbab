"""examples/prices in orders of events that real processes rarely hit, and the code of its guide.

`console/test_prices.py` runs the whole example.
"""

import asyncio
import importlib.util
import os
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from docs import pages
from mqlite import Broadcast, testing
from support.patience import PATIENCE_S
from test_examples import EXAMPLES

RESET = Broadcast(kind="reset", position="0-0")
HEARTBEAT = Broadcast(kind="heartbeat", position="0-0")


def changed(id):
    return Broadcast(kind="value", position="1-1", channel="prices", value={"id": id})


@pytest.fixture
def web(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLES)
    yield importlib.import_module("prices.web")
    for name in [name for name in sys.modules if name.partition(".")[0] == "prices"]:
        del sys.modules[name]


@pytest.fixture
def world(web, monkeypatch):
    """The time and the stored price that the cache sees."""

    def load(id):
        price = {"cents": world.cents}
        world.during_load()
        return price

    def get():
        price, is_cached = asyncio.run(web.cache.get(1))
        return price["cents"], is_cached

    world = SimpleNamespace(now=0, cents=100, during_load=lambda: None, get=get)
    monkeypatch.setattr("prices.cache.monotonic", lambda: world.now)
    monkeypatch.setattr("prices.cache.load", load)
    return world


def test_nothing_from_before_the_first_reset_is_served(web, world):
    assert [world.get(), world.get()] == [(100, False)] * 2
    world.cents = 200
    web.cache.apply(RESET)
    assert [world.get(), world.get()] == [(200, False), (200, True)]


@pytest.mark.parametrize(("item", "is_kept"), [(changed(1), 0), (RESET, 0), (HEARTBEAT, 1)])
def test_a_load_that_an_invalidation_overtakes_is_not_kept(web, world, item, is_kept):
    web.cache.apply(RESET)
    world.during_load = lambda: web.cache.apply(item)
    world.get()
    assert world.get() == (100, is_kept)


def test_heartbeats_and_other_changes_keep_a_price(web, world):
    web.cache.apply(RESET)
    world.get()
    for item in (HEARTBEAT, changed(2), HEARTBEAT):
        world.now += 4
        web.cache.apply(item)
    assert world.get() == (100, True)


def test_silence_bypasses_the_cache_and_the_next_item_clears_it(web, world):
    web.cache.apply(RESET)
    world.get()
    world.now, world.cents = 5, 200
    assert world.get() == (200, False)
    world.cents = 300
    web.cache.apply(changed(2))
    assert [world.get(), world.get()] == [(300, False), (300, True)]


@pytest.mark.parametrize("last_event_id", [None, "", "junk", "7-abc", "9" * 99, "é\0"])
def test_a_bad_last_event_id_gets_a_reset_with_a_good_one(web, monkeypatch, last_event_id):
    async def read_two():
        stream = (await web.events(last_event_id)).body_iterator
        return [await anext(stream), await anext(stream)]

    monkeypatch.setattr(web, "load_all", list)
    with testing.open_app(web.app):
        assert asyncio.run(read_two())[1] == "id: 0-0\nevent: reset\ndata: []\n\n"


def test_a_heartbeat_carries_the_position(web, monkeypatch):
    async def read_two():
        stream = (await web.events("0-0")).body_iterator
        return [await anext(stream), await anext(stream)]

    follow = web.app.amq.follow
    monkeypatch.setattr(
        web.app.amq,
        "follow",
        lambda *names, after, heartbeat: follow(*names, after=after, heartbeat=0),
    )
    with testing.open_app(web.app):
        web.app.mq.broadcast("other")
        position = next(web.app.mq.follow("prices")).position
        assert asyncio.run(read_two())[1] == f"id: {position}\nevent: heartbeat\ndata: null\n\n"


ODD_VALUES = [7, None, [], {}, {"id": "1"}, {"id": [1]}, {"id": True}, {"id": 2**63}]


@pytest.mark.parametrize("value", ODD_VALUES)
def test_an_odd_value_is_logged_and_clears_the_cache(web, world, value, caplog):
    web.cache.apply(RESET)
    world.get()
    web.cache.apply(Broadcast(kind="value", position="1-1", channel="prices", value=value))
    assert [world.get(), world.get()] == [(100, False), (100, True)]
    assert "not a price's id" in caplog.text


def test_a_page_gets_past_odd_values(web, monkeypatch):
    async def read_kinds():
        stream = (await web.events(after="0-0")).body_iterator
        return [
            re.search("event: (.*)", await anext(stream))[1] for _ in range(len(ODD_VALUES) + 2)
        ]

    monkeypatch.setattr(web, "load_all", list)
    monkeypatch.setattr(web, "load", lambda id: {"id": id})
    with testing.open_app(web.app):
        for value in [*ODD_VALUES, {"id": 1}]:
            web.app.mq.broadcast("prices", value)
        assert asyncio.run(read_kinds()) == ["process", *["reset"] * len(ODD_VALUES), "value"]


@pytest.mark.slow
def test_changes_wait_days_for_the_worker_and_an_old_page_gets_all_prices(web, request):
    async def read_second(position):
        stream = (await web.events(position)).body_iterator
        return [await anext(stream), await anext(stream)][1]

    prepare = importlib.import_module("prices.prepare")
    request.addfinalizer(prepare.engine.dispose)
    with testing.open_file("prices.db") as mq, testing.open_app(web.app, mq):
        with prepare.engine.begin() as connection:
            connection.exec_driver_sql(prepare.SCHEMA)
        prepare.workers.prepare(mq)
        loop = mq.follow("prices", heartbeat=0)
        position = next(loop).position
        for id in range(2_000):
            web.save(id, "tea", id)
        testing.later(mq, "5d")
        testing.work(mq, prepare.workers)
        assert {next(loop).value["id"] for _ in range(2_000)} == set(range(2_000))
        testing.later(mq, "5d")
        mq.broadcast("other")
        event = asyncio.run(read_second(position))
        assert ("event: reset" in event, event.count("tea")) == (True, 2_000)


def shown_code(*sections):
    text = "".join(pages.section("docs/broadcasts.md", title) for title in sections)
    return re.findall(r"^```python\n(.*?)^```$", text, re.M | re.S)


def test_the_guide_shows_the_example_as_it_is():
    code = "\n".join(file.read_text() for file in (EXAMPLES / "prices").glob("*.py"))
    shown = shown_code("Forward from an outbox")
    assert len(shown) == 2
    assert [part for part in shown if part not in code] == []


DJANGO_CHECK = """
import asyncio
import mqlite
from asgiref.sync import sync_to_async

loop = default_task_backend.mq.follow("prices", heartbeat=0)
position = next(loop).position
with transaction.atomic():
    announce(6)
    transaction.set_rollback(True)
with transaction.atomic():
    announce(7)
print(next(loop).value, next(loop).kind)

async def read():
    async with mqlite.App(lambda: default_task_backend.open()).amq as amq:
        await sync_to_async(announce)(8)
        items = amq.follow("prices", after=position)
        return (await anext(items)).value, (await anext(items)).value

print(*asyncio.run(read()))
"""


def test_the_guides_django_code_broadcasts_after_a_commit(tmp_path):
    [code] = shown_code("Getting a handle")
    if not importlib.util.find_spec("django.tasks"):
        code = code.replace("django.tasks", "django_tasks")
    ran = subprocess.run(
        [sys.executable, "-c", f"import django; django.setup()\n{code}{DJANGO_CHECK}"],
        env=os.environ
        | {"DJANGO_SETTINGS_MODULE": "shop.settings", "PYTHONPATH": str(EXAMPLES / "django_site")},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert (ran.stdout, ran.stderr) == ("{'id': 7} heartbeat\n{'id': 7} {'id': 8}\n", "")
