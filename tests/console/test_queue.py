"""A queue, its messages, and what can be done with them."""

from __future__ import annotations

import json

import pytest
from playwright.sync_api import Route, expect

import mqlite
from console.conftest import MONITOR, on_both_stores
from console.tab import Tab
from mqlite.embedded import Embedded
from mqlite.types.messages import OutMessage
from support.patience import eventually
from support.redrives import fail_all

HOSTILE = "\u202e<img src=x onerror=alert(1)>\u2066'\"&amp;${alert(2)}" + "W" * 300


def states(mq: Embedded, queue: str = "orders") -> dict[int, str]:
    return {message.seq_number: message.state for message in mq.peek(queue)}


@on_both_stores
def test_a_message_is_sent_found_and_read(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    mq.send_batch("orders", [OutMessage(body=b"x", subject=f"s{n}") for n in range(60)])
    tab.go("#/queues/orders")
    tab.click("Send")
    tab.fill("Body", '{"total": 12345678901234567890}')
    tab.fill("Subject", "order.created")
    tab.fill("Group", "ada")
    tab.fill("Priority", "5")
    tab.fill("Properties", '{"region": "eu"')
    tab.page.get_by_role("dialog").get_by_role("button", name="Send").click()
    tab.see("This is not valid JSON")
    tab.fill("Properties", '{"region": "eu"}')
    tab.page.get_by_role("dialog").get_by_role("button", name="Send").click()
    tab.see("Sent as message 61")
    sent = mq.peek("orders", from_seq=61)[0]
    assert json.loads(sent.body) == {"total": 12345678901234567890}
    assert (sent.content_type, sent.subject) == ("application/json", "order.created")
    assert (sent.group_id, sent.priority, sent.properties) == ("ada", 5, {"region": "eu"})

    expect(tab.page.get_by_role("row")).to_have_count(1 + 50)
    tab.check_looks()
    tab.click("Next page")
    expect(tab.page.get_by_role("row")).to_have_count(1 + 11)
    tab.page.go_back()
    expect(tab.page.get_by_role("row")).to_have_count(1 + 50)
    for by, sought in (
        ("Property", "region=eu"),
        ("Group", "ada"),
        ("Filter", "subject startsWith 'order'"),
    ):
        tab.page.get_by_label("Search by").select_option(by)
        tab.fill("Search for", sought)
        tab.click("Search")
        expect(tab.page.get_by_role("row")).to_have_count(1 + 1)
        tab.click("Clear")
        expect(tab.page.get_by_role("row")).to_have_count(1 + 50)
    tab.fill("Search for", "subject ==")
    tab.page.get_by_label("Search by").select_option("Filter")
    tab.click("Search")
    tab.see("unexpected token EOF")
    tab.click("Clear")
    tab.click("61")
    tab.see('"total": 12345678901234567890')
    tab.see("waits for a receiver")
    tab.click("Hex")
    tab.see("000010")
    tab.check_looks()


@on_both_stores
def test_a_received_message_can_be_settled(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    mq.send_batch("orders", [OutMessage(body=b"x")] * 3)
    tab.go("#/queues/orders")
    tab.click("Receive")
    tab.see("received here")
    tab.click("Defer")
    tab.see("deferred until it is received")
    assert states(mq)[1] == "deferred"
    tab.click("Receive")
    tab.click("Complete")
    tab.see("Message not found")
    assert 1 not in states(mq)
    tab.click("Receive next")
    tab.click("Abandon")
    tab.fill("What went wrong", "no <b>stock</b>")
    tab.fill("Retry after", "1h")
    tab.page.get_by_role("dialog").get_by_role("button", name="Abandon").click()
    tab.see("will be retried")
    tab.see("no <b>stock</b>")
    assert mq.failures("orders", 2)[0].error == "no <b>stock</b>"
    tab.click("Deliver now")
    tab.page.get_by_role("dialog").get_by_role("button", name="Deliver now").click()
    tab.see("waits for a receiver")
    assert states(mq) == {2: "active", 3: "active"}


@on_both_stores
def test_a_received_message_can_be_renewed_released_and_rejected(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders", lock_duration="1h")
    mq.send("orders", b"x")
    tab.go("#/queues/orders")
    tab.click("Receive")
    tab.click("Renew")
    tab.see("Lock renewed")
    tab.click("Release")
    tab.see("waits for a receiver")
    assert mq.peek("orders")[0].delivery_count == 0
    tab.click("orders")
    tab.click("Receive")
    tab.click("Reject")
    tab.fill("Reason", "NoStock")
    tab.answer("Reject")
    tab.see("Now a dead letter")
    assert mq.peek("orders")[0].dead_letter_reason == "NoStock"


@on_both_stores
def test_a_message_is_canceled(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    mq.send_batch("orders", [b"x"] * 2)
    tab.go("#/queues/orders/1")
    tab.click("Cancel")
    tab.answer("Cancel 1 message")
    tab.see("Message not found")
    assert states(mq) == {2: "active"}


@on_both_stores
def test_dead_letters_are_redriven_and_purged(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    mq.send_batch("orders", [OutMessage(body=b"x")] * 9)
    for message in mq.receive("orders", max_messages=8):
        message.reject("no such customer")
    tab.go("#/queues/orders?state=dead_lettered")
    tab.see("no such customer")
    tab.page.get_by_label("Choose 2").check()
    tab.page.get_by_label("Choose 3").check()
    tab.click("Redrive 2")
    tab.page.get_by_role("dialog").get_by_role("button", name="Redrive 2").click()
    tab.see("2 redriven")
    tab.click("Redrive all")
    tab.fill("At most", "4")
    tab.click("Continue")
    tab.click("Redrive 4")
    tab.see("4 redriven")
    assert [number for number, state in states(mq).items() if state != "active"] == [7, 8]
    tab.click("Purge all")
    tab.click("Continue")
    tab.click("Purge 2")
    tab.see("Type orders to confirm.")
    tab.page.get_by_role("dialog").get_by_role("textbox").fill("orders")
    tab.click("Purge 2")
    tab.see("2 purged")
    assert set(states(mq).values()) == {"active"}


@on_both_stores
def test_a_queue_is_changed_and_deleted(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders", dedup_window="1h", keep_leases=True)
    mq.send("orders", "x")
    tab.go("#/queues/orders")
    tab.click("Settings")
    tab.fill("Max deliveries", "3")
    tab.click("Save")
    tab.see("Saved")
    config = mq.list_queues()[0].config
    assert (config.max_delivery_count, config.dedup_window_ms) == (3, 3_600_000)
    assert config.keep_leases
    tab.click("Delete")
    dialog = tab.page.get_by_role("dialog")
    expect(dialog).to_contain_text("1 message")
    dialog.get_by_role("textbox").fill("order")
    dialog.get_by_role("button", name="Delete").click()
    tab.see("Type orders to confirm.")
    dialog.get_by_role("textbox").fill("orders")
    dialog.get_by_role("button", name="Delete").click()
    tab.see("No queues yet")
    assert mq.list_queues() == []


def test_a_hostile_message_is_only_text(tab: Tab, mq: Embedded) -> None:
    """That no script has run, and nothing was forbidden, is seen when the tab is closed."""
    mq.create_queue(HOSTILE[:60])
    texts = {
        "subject": HOSTILE,
        "group_id": HOSTILE,
        "message_id": "javascript:alert(3)",
        "reply_to": "javascript:alert(4)",
        "correlation_id": "\0" + HOSTILE,
        "content_type": HOSTILE,
    }
    bodies = [
        HOSTILE.encode() * 2000,
        b"\xff\xfe\0<script>alert(5)</script>",
        b'{"__proto__": {"key": "</pre><script>alert(6)</script>"}}',
        b"[" * 100_000 + b"]" * 100_000,
    ]
    properties = {HOSTILE: HOSTILE, "__proto__": "x", "constructor": "y"}
    messages = [OutMessage(body=body, properties=properties, **texts) for body in bodies]
    mq.send_batch(HOSTILE[:60], messages)
    for message in mq.receive(HOSTILE[:60]):
        message.reject(HOSTILE, HOSTILE)
    tab.go("#/queues")
    tab.page.get_by_role("link", name="alert").click()
    expect(tab.page.get_by_role("row")).to_have_count(1 + 4)
    tab.check_looks()
    for number in (2, 3, 4, 1):
        tab.click(str(number))
        tab.see("javascript:alert(4)")
        tab.page.go_back()
    tab.page.go_forward()
    tab.check_looks()


def test_a_monitor_sees_numbers_only(guarded: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    mq.send("orders", "secret")
    guarded.fill("Token", MONITOR)
    guarded.click("Sign in")
    guarded.see("orders")
    guarded.go("#/queues/orders")
    guarded.see("Backlog")
    expect(guarded.page.get_by_role("main").get_by_role("button")).to_have_count(0)
    guarded.go("#/queues/orders/1")
    guarded.see("Permission denied")


def test_a_double_click_receives_one_message(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    mq.send_batch("orders", ["first", "second"])
    tab.go("#/queues/orders")
    asked: list[Route] = []
    tab.page.route("**/*QueueService/Receive", asked.append)
    tab.page.get_by_role("button", name="Receive", exact=True).dblclick()
    eventually(lambda: tab.page.wait_for_timeout(10) or asked)  # handlers run only in such calls
    for route in asked:
        route.continue_()
    tab.see("received here")
    assert (len(asked), mq.stats("orders").locked) == (1, 1)


@on_both_stores
def test_a_queue_is_resumed(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    mq.pause_queue("orders")
    tab.go("#/queues/orders")
    tab.click("Resume")
    tab.answer("Resume")
    tab.see("Resumed")
    assert not mq.list_stats()[0].paused


def test_a_copy_keeps_the_line_ends_of_its_body(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    mq.send("orders", "a\r\nb\rc\n")
    tab.go("#/queues/orders/1")
    tab.click("Send a copy")
    tab.answer("Send")
    tab.page.get_by_role("dialog").wait_for(state="detached")
    assert [each.text for each in mq.peek("orders")] == ["a\r\nb\rc\n"] * 2


def test_a_button_whose_dialog_cannot_be_filled_says_why(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    tab.go("#/queues/orders")
    tab.page.route("**/ListQueues", lambda route: route.abort())
    tab.click("Settings")
    tab.see("cannot be reached")


@pytest.mark.parametrize(
    ("address", "button"),
    [("#/queues/orders?state=dead_lettered", "Purge"), ("#/jobs?state=failed", "Delete 1 job")],
)
def test_an_emptied_page_gives_way_to_the_previous_one(tab, mq, address, button) -> None:
    mq.create_queue("orders")
    mq.enqueue_batch(mqlite.job("orders") for _ in range(101))
    fail_all(mq, "orders")
    tab.go(address)
    rows = tab.page.locator("div.table tbody tr")
    first = rows.first.get_by_role("checkbox").get_attribute("aria-label")
    tab.click("Next page")
    expect(tab.page.get_by_label(first, exact=True)).to_have_count(0)
    second_page = tab.page.url
    tab.click("Next page")
    expect(rows).to_have_count(1)
    tab.page.get_by_label("Choose all").check()
    tab.click(button)
    tab.answer(button)
    expect(rows).to_have_count(50)
    assert tab.page.url == second_page
