"""A subscriber whose name is taken learns which name works."""

import json
from urllib.request import urlopen

import pytest

import mqlite


def prepare(mq, name, **options):
    workers = mqlite.Workers()
    workers.subscriber("orders", name, **options)(lambda message: None)
    workers.prepare(mq)


def create_over_v1(mq):
    body = json.dumps({"name": "orders", "subscribers": [{"name": "billing"}]}).encode()
    with mq.serving(tokens="off") as url:
        urlopen(f"{url}/v1/topics", body).close()


@pytest.mark.parametrize("since", [None, "1h"])
@pytest.mark.parametrize(
    "take_name",
    [
        pytest.param(create_over_v1, marks=pytest.mark.costly),
        lambda mq: mq.subscribe("refunds", "billing"),
        lambda mq: mq.create_queue("billing"),
    ],
    ids=["v1", "other topic", "queue"],
)
def test_a_conflict_names_a_spelling_that_works(take_name, since):
    with mqlite.open(":memory:") as mq:
        take_name(mq)
        mq.create_topic("orders", retain="1d")
        with pytest.raises(mqlite.NameConflict, match="'orders/billing'"):
            prepare(mq, "billing", since=since)
        prepare(mq, "orders/billing", since=since)
        names = [each.name for each in mq.list_subscriptions() if each.topic == "orders"]
        assert names == ["orders/billing"]


@pytest.mark.costly
def test_a_key_that_may_only_listen_gets_the_spelling_too():
    with mqlite.open(":memory:") as mq:
        create_over_v1(mq)
        token = mq.create_key("a" * 32, name="worker", permissions=["listen"]).token
        with mq.serving(tokens=["mqk_admin"]) as url, mqlite.connect(url, token=token) as client:
            with pytest.raises(mqlite.NotFound, match="name it 'orders/billing'"):
                prepare(client, "billing")
            prepare(client, "orders/billing")
