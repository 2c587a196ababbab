"""A key without `manage` causes no denial by itself, and cannot change mqlite's own values."""

import asyncio
import re
import urllib.request

import pytest

import mqlite
from mqlite.types.controls import TaskFacts

ADMIN = "mqk_administrator"


@pytest.fixture
def mq():
    with mqlite.open(":memory:") as mq:
        mq.create_queue("default")
        yield mq


@pytest.fixture
def url(mq):
    with mq.serving(tokens=[ADMIN], metrics=True) as url:
        yield url


def token_with(mq, *permissions):
    return mq.create_key(mqlite.generate_key_id(), name="app", permissions=permissions).token


def denied_count(url):
    request = urllib.request.Request(f"{url}/metrics", headers={"Authorization": f"Bearer {ADMIN}"})
    with urllib.request.urlopen(request) as response:
        return int(re.search(rb'{outcome="permission_denied"} (\d+)', response.read())[1])


def test_a_producer_requests_no_hint_that_it_may_not_read(mq, url):
    app = mqlite.App(url, token=token_with(mq, "send"))
    job = app.task(name="resize")(lambda: None).enqueue()
    for _ in range(3):
        with pytest.raises(mqlite.NotFound, match=r"does not exist$"):
            app.mq.send("defaul", "x")
        with pytest.raises(TimeoutError):
            job.result(timeout=0)
    app.close()
    assert denied_count(url) == 0


def test_neither_does_an_async_consumer_and_its_own_mistakes_still_count(mq, url):
    async def consume():
        async with mqlite.AsyncClient(url, token=token_with(mq, "listen")) as client:
            with pytest.raises(mqlite.NotFound):
                await client.receive("defaul")
            for _ in range(2):
                with pytest.raises(mqlite.PermissionDenied):
                    await client.list_queues()

    asyncio.run(consume())
    assert denied_count(url) == 2


@pytest.mark.parametrize("permission", ["send", "listen", "manage"])
@pytest.mark.parametrize(
    ("key", "writes_of_workers"),
    [
        (TaskFacts.key_of("resize"), {"set"}),
        ("mqlite.waits-for-result.0", {"set", "delete"}),
        ("mqlite/dropped", set()),
    ],
)
def test_only_workers_write_some_of_mqlites_own_values(mq, url, permission, key, writes_of_workers):
    allowed = set()
    with mqlite.connect(url, token=token_with(mq, permission)) as client:
        writes = {
            "set": lambda: client.set_value(key, "[]"),
            "append": lambda: client.append_item(key, "x"),
            "delete": lambda: client.delete_values(["mine", key]),
        }
        for name, write in writes.items():
            try:
                write()
                allowed.add(name)
            except mqlite.PermissionDenied as error:
                assert "reserved for mqlite" in str(error)  # noqa: PT017
        assert client.set_value("mqlite.mine", "x")
    assert allowed == {"send": set(), "listen": writes_of_workers, "manage": {*writes}}[permission]
