"""A channel's `client` answers Redis's reading commands."""

import json
from base64 import b64decode
from itertools import product

import pytest
from kombu import Connection

import mqlite

pytestmark = pytest.mark.costly


@pytest.fixture(params=["file", "http", pytest.param("postgres", marks=pytest.mark.slow)])
def site(request, make_site):
    return make_site(request.param)


@pytest.fixture
def client(site):
    with site.app.connection_for_read() as connection:
        yield connection.default_channel.client


def test_a_missing_queue_is_an_empty_list(client):
    assert client.ping() is True
    for name in "missing", b"missing", "celery\x06\x163", "":
        assert (client.lindex(name, -1), client.lrange(name, 0, -1)) == (None, [])


def test_indexes_count_from_the_newest_ready_task(site, client):
    for name in "held", "a", "b", "c":
        site.app.send_task("add", task_id=name)
    site.app.send_task("add", countdown=3600)
    site.mq.receive("celery")
    tasks = client.lrange("celery", 0, -1)
    assert [json.loads(each)["headers"]["id"] for each in tasks] == ["c", "b", "a"]
    assert [client.lindex("celery", n) for n in range(-4, 4)] == [None, *tasks, *tasks, None]
    for start, end in product(range(-5, 5), repeat=2):
        assert client.lrange("celery", start, end) == tasks[start : end + 1 or None]


def test_kombu_decodes_an_entry(site, client):
    site.task("add").apply_async((1, "ü"), compression="zlib", priority=3)
    with Connection("memory://") as other:
        message = other.default_channel.message_to_python(json.loads(client.lindex("celery", 0)))
        assert message.decode()[0] == [1, "ü"]
    assert (message.properties["priority"], message.delivery_info["routing_key"]) == (3, "celery")


def test_a_range_spans_pages(site, client):
    site.mq.create_queue("q")
    for first in range(0, 2100, 100):
        site.mq.send_batch("q", [mqlite.message(json=first + n) for n in range(100)])
    for start, end in (0, -1), (998, 2001), (-2002, -1001):
        numbers = [int(b64decode(json.loads(x)["body"])) for x in client.lrange("q", start, end)]
        assert numbers == [*range(2100)][::-1][start : end + 1 or None]
