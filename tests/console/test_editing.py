"""Correcting a message in place."""

import pytest
from playwright.sync_api import expect

from console.conftest import on_both_stores


@pytest.fixture
def address(mq):
    """Blocks a group with a long dead letter, and returns the address of its page."""
    mq.subscribe("orders", "billing")
    mq.update_queue("billing", block_on_dead_letter=True)
    mq.subscribe("orders", "shipping")
    properties = {"tenant": "a", "bad": "1"}
    mq.publish("orders", json=["x" * 70_000], group_id="ada", properties=properties)
    mq.publish("orders", json="canceled", group_id="ada")
    [first] = mq.receive("billing")
    first.reject()
    return f"#/queues/billing/{first.seq_number}"


@on_both_stores
def test_a_dead_letter_is_edited_and_redriven_before_its_successor(tab, mq, address):
    tab.go(address)
    tab.click("Edit and redrive")
    tab.answer("Save and redrive")
    tab.see("Nothing is changed yet.")
    tab.fill("Body", '"placed')
    tab.answer("Save and redrive")
    assert mq.peek("billing")[0].state == "dead_lettered"
    tab.fill("Body", '"placed <b>é</b>"')
    tab.fill("Properties", '{"tenant": "a", "fixed": "1"}')
    tab.check_looks()
    tab.answer("Save and redrive")
    tab.see("is saved and redriven")
    tab.see("placed <b>é</b>")
    [first] = mq.receive("billing")
    assert (first.json(), first.properties) == ("placed <b>é</b>", {"tenant": "a", "fixed": "1"})
    assert mq.peek("shipping")[0].json() == ["x" * 70_000]


def test_a_colleagues_change_is_not_overwritten(tab, mq, address):
    tab.go(address)
    tab.click("Edit and redrive")
    tab.fill("Body", '"mine"')
    mq.update_message("billing", mq.peek("billing")[0], json="theirs")
    tab.answer("Save and redrive")
    tab.see("has changed since you opened it")
    assert (mq.peek("billing")[0].json(), mq.stats("billing").dead_lettered) == ("theirs", 1)


def test_a_new_subject_leaves_the_whole_body_and_the_state(tab, mq, address):
    mq.redrive("billing")
    tab.go(address)
    tab.click("Edit")
    tab.fill("Subject", "placed")
    tab.answer("Save")
    tab.see("is saved")
    [first] = mq.receive("billing")
    assert (first.subject, first.json()) == ("placed", ["x" * 70_000])
    tab.renew()
    expect(tab.page.get_by_role("button", name="Edit")).to_have_count(0)
