"""Access keys, whose token is shown once."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

import mqlite
from console.conftest import ADMINISTRATOR, MONITOR, on_both_stores
from console.tab import Tab
from mqlite.embedded import Embedded


@on_both_stores
def test_a_key_is_made_used_and_revoked(guarded: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    guarded.go("#/keys")
    guarded.fill("Token", ADMINISTRATOR)
    guarded.click("Sign in")
    guarded.see("No access keys")
    guarded.click("New key")
    guarded.fill("Name", "<b>shop</b>")
    guarded.page.get_by_label("Permissions").select_option("Send messages")
    guarded.answer("Create key")
    token = guarded.see("mqk_").inner_text()
    guarded.page.keyboard.press("Escape")  # which would take it away unseen
    guarded.check_looks()
    guarded.answer("Done")
    guarded.see("valid")
    kept = "JSON.stringify([{...localStorage}, {...sessionStorage}, location.href, history.state])"
    assert token not in guarded.page.evaluate(kept) + guarded.page.content()

    with mqlite.connect(guarded.url, token=token) as shop:
        shop.send("orders", b"x")
        guarded.click("Revoke")
        guarded.answer("Revoke")
        guarded.see("revoked")
        with pytest.raises(mqlite.Unauthenticated):
            shop.send("orders", b"x")
    guarded.check_looks()


@on_both_stores
def test_a_key_for_named_queues_is_made_and_listed(guarded: Tab, mq: Embedded) -> None:
    guarded.go("#/keys")
    guarded.fill("Token", ADMINISTRATOR)
    guarded.click("Sign in")
    guarded.click("New key")
    guarded.fill("Name", "billing")
    guarded.fill("Queues", "orders\n\n billing.*\n")
    guarded.check_looks()
    guarded.answer("Create key")
    guarded.see("mqk_")
    guarded.answer("Done")
    guarded.see("orders, billing.*")
    guarded.check_looks()
    assert [key.queues for key in mq.list_keys().keys] == [("orders", "billing.*")]


def test_a_key_with_a_list_for_each_right_is_made_and_listed(guarded, mq):
    guarded.go("#/keys")
    guarded.fill("Token", ADMINISTRATOR)
    guarded.click("Sign in")
    guarded.click("New key")
    guarded.fill("Name", "shipping")
    guarded.fill("Queues", "other")
    guarded.fill("Sends only to", "shipments")
    guarded.fill("Listens only on", "shipping\nreturns")
    guarded.answer("Create key")
    guarded.see("Use either this field, or the two lists below.")
    guarded.fill("Queues", "")
    guarded.check_looks()
    guarded.answer("Create key")
    guarded.answer("Done")
    guarded.see("send: shipments; listen: shipping, returns")
    [key] = mq.list_keys().keys
    assert (key.send_queues, key.listen_queues) == (("shipments",), ("shipping", "returns"))


def test_an_expiry_must_be_in_the_future_and_is_shown_on_a_phone(guarded: Tab) -> None:
    guarded.page.set_viewport_size({"width": 390, "height": 800})
    guarded.go("#/keys")
    guarded.fill("Token", ADMINISTRATOR)
    guarded.click("Sign in")
    guarded.click("New key")
    guarded.fill("Name", "shop")
    guarded.fill("Expires", "2001-01-01T12:00")
    guarded.answer("Create key")
    guarded.see("This must be in the future, or empty.")
    guarded.fill("Expires", "2101-06-15T12:00")
    guarded.answer("Create key")
    guarded.answer("Done")
    expect(guarded.page.locator("td time[datetime^='2101-06']")).to_be_in_viewport(ratio=1)


def test_a_monitor_sees_topics_and_can_change_nothing(guarded: Tab, mq: Embedded) -> None:
    mq.subscribe("events", "billing", expr="subject == 'secret'")
    guarded.fill("Token", MONITOR)
    guarded.click("Sign in")
    guarded.click("Topics")
    guarded.see("billing")
    guarded.go("#/topics/events")
    guarded.see("billing")
    main = guarded.page.get_by_role("main")
    expect(main.get_by_role("button")).to_have_count(0)
    expect(main.get_by_text("secret")).to_have_count(0)
    expect(guarded.page.get_by_role("link", name="Access keys")).to_have_count(0)
