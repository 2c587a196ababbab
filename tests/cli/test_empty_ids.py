"""A delete or cancel refuses an empty filter, which an unset variable produces."""

import pytest

import mqlite
from broker.support import Api

IDS = ["group_id", "message_id", "workflow", "group", "job", "queue", "task", "error", "expr"]


@pytest.fixture(autouse=True)
def orders(mq):
    mq.create_queue("orders")
    mq.send("orders", "paid", group_id="a", subject="order.paid")


def flag(name):
    return "--" + name.replace("_", "-")


@pytest.mark.parametrize("action", ["delete", "cancel"])
@pytest.mark.parametrize("name", IDS)
def test_an_empty_id_is_refused(mq, cli, action, name):
    reason = f"must not be empty; without this filter, the {action} reaches everything"
    with pytest.raises(mqlite.InvalidArgument, match=f"^{name} {reason}"):
        getattr(mq, f"{action}_matching")(**{"queue": "orders", name: ""})
    result = cli("bulk", action, "--state", "active", flag(name), "")
    assert result.code == 1
    assert f"{flag(name)} {reason}" in result.err
    assert mq.stats("orders").active == 1


@pytest.mark.parametrize("action", ["delete", "cancel"])
def test_omitted_filters_mean_any(mq, ok, action):
    method = getattr(mq, f"{action}_matching")
    assert method(queue="orders", dry_run=True, state=[], properties={}) == 1
    assert method(task="order.paid", dry_run=True) == 1
    assert ok("bulk", action, "--state=active").endswith("=1\n")


def test_a_retry_or_update_still_accepts_an_empty_id(mq, ok):
    assert mq.update_matching(priority=1, queue="orders", group_id="", workflow="", task="") == 1
    assert ok("bulk", "retry", "--queue=orders", "--group-id=", "--group=").endswith("=0\n")


@pytest.mark.costly
def test_an_empty_field_is_refused_over_http(mq):
    def post(**fields):
        body = {"action": "delete", "states": ["active"], **fields}
        return Api(url, None).post_to("/mqlite.v1.AdminService/BulkStep", body).json

    with mq.serving(tokens="off") as url:
        for name in IDS:
            assert post(**{name: ""})["message"].startswith(f"{name} must not be empty")
        assert post(action="update", priority=1, queue="")["count"] == 1
        assert post(cursor="", reason="", task=None)["count"] == 1


def test_an_empty_state_is_refused(mq, cli):
    assert "--state must not be empty" in cli("bulk", "delete", "--queue", "q", "--state", "").err
