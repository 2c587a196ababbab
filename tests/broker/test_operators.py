"""The log of operators' changes, and the read-only mode."""

import logging
import re

import pytest

import mqlite
from broker.support import Api
from mqlite.broker.rest.contract import TABLE
from mqlite.embedded.operator_log import LOGGED_FIELDS
from mqlite.wire.contract import READ, RPCS

NOT_LOGGED = {
    # These can hold users' data.
    "SignalJob": "value type_notes",
    "RerunJob": "kwargs secret type_notes parameters unique",
    "UpdateJob": "kwargs unset secret type_notes parameters",
    "UpdateMessage": "body subject properties unset expected",
    "Subscribe": "filter defaults since_ms since_ago_ms",
    "SubscribeAsListener": "filter defaults since_ms since_ago_ms rights",
    "DeclareSubscription": "expr config defaults since_ms since_ago_ms only_record on_failure",
    "UpdateSchedule": "schedule version",
    # These do not name the change's target.
    "BulkStep": "callers",
    "CreateQueue": "config defaults",
    "UpdateQueue": "config",
    "DeleteQueue": "temporary",
    "Redrive": "target max older_than_ms rate_per_sec seq_numbers",
    "Purge": "config max older_than_ms seq_numbers",
    "Replay": "id",
    "CancelReplay": "id",
    "CreateSchedule": "predecessor_queue predecessor_name refuse_moved",
    "RunSchedule": "force",
    "StoreDeclarations": "declarations periodic_tasks",
    "CreateKey": "expires_at_ms",
}
NEVER_LOGGED = {"call_id", "cursor", "dry_run", "generation"}


def test_each_field_of_a_logged_request_is_logged_or_named_as_left_out():
    for request, fields in LOGGED_FIELDS.items():
        logged = {name.split(".")[0] for name in fields.split()}
        left_out = {*request.__struct_fields__} - logged - NEVER_LOGGED
        assert left_out == {*NOT_LOGGED.get(request.__name__, "").split()}, request


def test_the_log_names_the_rights_of_a_key_with_two_lists(caplog):
    caplog.set_level(logging.INFO, "mqlite.operator")
    with mqlite.open(":memory:") as mq:
        mq.create_key(mqlite.generate_key_id(), name="k", send_queues=["a"], listen_queues=["b"])
    assert """ send_queues="['a']" listen_queues="['b']" """ in caplog.text


def test_every_change_that_needs_manage_is_logged():
    changes = [rpc for rpc in RPCS if rpc.permission in ("manage", "keys") and rpc.safety != READ]
    assert [rpc.name for rpc in changes if rpc.request_type not in LOGGED_FIELDS] == []
    for request, fields in LOGGED_FIELDS.items():
        assert {name.split(".")[0] for name in fields.split()} <= {*dir(request)}


def test_changes_are_attributed_to_the_access_keys_name(caplog):
    with mqlite.open(":memory:") as mq, mq.serving(tokens=["secret"]) as url:
        ada, web = (
            mq.create_key(mqlite.generate_key_id(), name=name, permissions=[right]).token
            for name, right in (("ada", "manage"), ("web", "send"))
        )
        mq.subscribe("events", "q")
        mq.create_queue("jobs")
        mq.enqueue("jobs", id="j")
        caplog.set_level(logging.INFO, "mqlite.operator")
        with mqlite.connect(url, token=ada) as first, mqlite.connect(url, token=web) as second:
            first.signal_job("j", "approved", "confidential")
            first.cancel_job("j")
            assert second.cancel_job("j").canceled_by == ""
            assert first.get_job("j").canceled_by == "key ada"
        Api(url, ada).request("DELETE", "/v1/topics/events")
    assert [each.message for each in caplog.records if each.name == "mqlite.operator"] == [
        'SignalJob id="j" name="approved" by="key ada"',
        'CancelJob id="j" by="key ada"',
        'CancelJob id="j" by="key web"',
        'delete_topic path="/v1/topics/events" by="key ada"',
    ]


@pytest.mark.parametrize("action", ["redrive", "purge"])
def test_a_dry_run_is_not_logged_as_a_change(caplog, action):
    with mqlite.open(":memory:") as mq:
        mq.create_queue("q")
        mq.send("q", "bad")
        mq.receive("q")[0].reject()
        caplog.set_level(logging.INFO, "mqlite.operator")
        for dry_run in True, False:
            assert getattr(mq, action)("q", dry_run=dry_run).count == 1
    [line] = [each.message for each in caplog.records if each.name == "mqlite.operator"]
    assert line.startswith(f'{action.title()} queue="q" count=1 by=')


@pytest.mark.costly
def test_a_read_only_broker_refuses_every_change_even_of_an_administrator():
    routes = [("POST", rpc.path, rpc.safety == READ) for rpc in RPCS] + [
        (each.method, "/v1" + re.sub(r"\{.*?\}", "t", each.path), each.method == "GET")
        for each in TABLE.endpoints
    ]
    with mqlite.open(":memory:") as mq, mq.serving(tokens=["secret"], read_only=True) as url:
        mq.subscribe("t", "q")
        for method, path, only_reads in routes:
            reply = Api(url, "secret").request(method, path, b"{}")
            assert (reply.status == 403) != only_reads, path
