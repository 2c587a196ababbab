"""The last change to a subscriber wins, whether its code or an operator makes it."""

from __future__ import annotations

import pytest

from contract.test_declarations import config_of, prepare
from mqlite.requests.activity import Heartbeat
from mqlite.requests.topics import Subscribe
from mqlite.types.activity import Declaration, WorkerReport

OLD, NEW, NEWEST = "subject == 'a'", "subject != 'b'", "subject != 'c'"


def filter_of(mq):
    [subscription] = mq.list_subscriptions()
    return subscription.expr


def beat(mq, expr, *, updates=True, stopped=False, process=1):
    declarations = {"billing": Declaration({"expr": expr}, updates)}
    worker = WorkerReport(id=f"worker {process} of {expr}", declarations=declarations)
    mq.do(Heartbeat(worker=worker, stopped=stopped))


def differences(mq):
    return [each for each in mq.status().warnings if "differs from" in each]


def test_an_operators_change_stays_until_the_code_changes_that_value(mq):
    prepare(mq, expr=OLD, max_delivery_count=5)
    assert differences(mq) == []
    mq.subscribe("orders", "billing", expr=NEW)
    mq.update_queue("billing", max_delivery_count=50)
    for added in {}, {"lock_duration": "2m"}:
        prepare(mq, expr=OLD, max_delivery_count=5, **added)
        assert (filter_of(mq), config_of(mq, "billing").max_delivery_count) == (NEW, 50)
    [line] = differences(mq)
    assert "max_delivery_count (stored 50, declared 5)" in line
    prepare(mq, expr=NEWEST, max_delivery_count=6)
    assert (filter_of(mq), config_of(mq, "billing").max_delivery_count) == (NEWEST, 6)
    assert differences(mq) == []


def test_a_removed_setting_returns_to_the_default_of_a_subscriber(mq):
    prepare(mq, default_ttl="1s", retry_max_delay="6h")
    mq.update_queue("billing", retry_initial_delay="2h", dlq_max_count=7)
    prepare(mq)
    config = config_of(mq, "billing")
    assert (config.default_ttl_ms, config.dlq_max_count) == (0, 7)
    assert (config.retry_initial_delay_ms, config.retry_max_delay_ms) == (2_000, 3_600_000)


def test_a_rollback_resets_nothing_and_the_next_deploy_does(mq):
    prepare(mq)
    prepare(mq, default_ttl="1s")
    prepare(mq)
    assert config_of(mq, "billing").default_ttl_ms == 1_000
    [line] = differences(mq)
    assert "default_ttl_ms (stored 1000, not declared)" in line
    prepare(mq, expr=NEW)
    assert (config_of(mq, "billing").default_ttl_ms, differences(mq)) == (0, [])


def test_the_first_declaration_after_a_deletion_resets_nothing(mq):
    prepare(mq, expr=OLD, max_delivery_count=5)
    mq.unsubscribe("orders", "billing")
    mq.subscribe("orders", "billing")
    mq.update_queue("billing", max_delivery_count=50, retry_max_delay="9s")
    prepare(mq, expr=OLD, retry_initial_delay="1s")
    config = config_of(mq, "billing")
    assert (filter_of(mq), config.max_delivery_count, config.retry_max_delay_ms) == (OLD, 50, 9_000)


@pytest.mark.parametrize("deploys_again", [False, True])
def test_an_earlier_declaration_waits_for_the_newer_workers(mq, deploys_again):
    prepare(mq, expr=OLD)
    prepare(mq, expr=NEW)
    beat(mq, NEW)
    prepare(mq, expr=OLD)
    beat(mq, OLD)
    assert (filter_of(mq), len(differences(mq))) == (NEW, 1)
    if deploys_again:
        prepare(mq, expr=NEWEST)
    beat(mq, NEW, stopped=True)
    beat(mq, OLD)
    assert filter_of(mq) == (NEWEST if deploys_again else OLD)


@pytest.mark.parametrize(("updates", "expr"), [(True, NEW), (False, OLD)])
def test_a_late_first_heartbeat_restores_the_newer_declaration(mq, updates, expr):
    for each in OLD, NEW, OLD:
        prepare(mq, expr=each)
    beat(mq, NEW, updates=updates)
    assert filter_of(mq) == expr
    prepare(mq, expr=OLD)
    assert filter_of(mq) == expr


def test_a_restarted_newer_worker_undoes_a_rollback_that_overtakes_its_first_heartbeat(mq):
    prepare(mq, expr=OLD)
    prepare(mq, expr=NEW)
    beat(mq, NEW)
    prepare(mq, expr=OLD)
    beat(mq, NEW, stopped=True)
    prepare(mq, expr=NEW)
    beat(mq, OLD)
    assert filter_of(mq) == OLD
    for each, process in (NEW, 2), (OLD, 1):
        beat(mq, each, process=process)
        assert filter_of(mq) == NEW


@pytest.mark.parametrize("outage_ms", [30_000, 3_600_000])
@pytest.mark.parametrize("newer_worker_returns", [True, False])
def test_an_outage_does_not_decide_a_deploy(world, mq, outage_ms, newer_worker_returns):
    for each in OLD, NEW, OLD:
        prepare(mq, expr=each)
        beat(mq, each)
    world.later(outage_ms)
    for _ in range(3):
        beat(mq, OLD)
        assert filter_of(mq) == NEW
        world.later(10_000)
    if newer_worker_returns:
        beat(mq, NEW)
    beat(mq, OLD)
    assert filter_of(mq) == (NEW if newer_worker_returns else OLD)


def test_a_newer_worker_that_returns_from_silence_cancels_no_rollback(world, mq):
    for each in OLD, NEW, OLD:
        prepare(mq, expr=each)
        beat(mq, each)
    for _ in range(4):
        world.later(10_000)
        beat(mq, OLD)
    assert filter_of(mq) == OLD
    beat(mq, NEW)
    assert filter_of(mq) == NEW
    beat(mq, NEW, stopped=True)
    beat(mq, OLD)
    assert filter_of(mq) == OLD


def test_subscribe_removes_a_declared_filter_only_if_it_names_an_empty_one(mq):
    prepare(mq, expr=OLD)
    mq.subscribe("orders", "billing")
    assert filter_of(mq) == OLD
    mq.subscribe("orders", "billing", expr="")
    prepare(mq, expr=OLD)
    assert filter_of(mq) == ""


def test_a_go_clients_request_removes_a_declared_filter_until_the_next_start(mq):
    prepare(mq, expr=OLD)
    mq.do(Subscribe(topic="orders", name="billing"))
    assert filter_of(mq) == ""
    prepare(mq, expr=OLD)
    assert filter_of(mq) == OLD
