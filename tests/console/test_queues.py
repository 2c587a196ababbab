"""The list of all queues."""

from __future__ import annotations

from playwright.sync_api import expect

from console.conftest import MONITOR, on_both_stores
from console.tab import Tab
from mqlite.embedded import Embedded


@on_both_stores
def test_a_queue_is_made_with_its_settings(tab: Tab, mq: Embedded) -> None:
    tab.go("#/queues")
    tab.see("A queue must exist")
    tab.click("New queue")
    tab.click("Create")
    expect(tab.page.get_by_label("Name", exact=True)).to_be_focused()
    tab.fill("Name", "orders")
    tab.fill("Lock duration", "1m30s")
    tab.page.get_by_label("Ordering", exact=True).select_option("First in, first out by group")
    tab.page.get_by_text("More", exact=True).click()
    tab.fill("Longest retry delay", "soon")
    tab.check_looks()
    tab.click("Create")
    tab.see("This must be a duration")
    tab.fill("Longest retry delay", "2h")
    tab.click("Create")
    tab.see("orders was created")
    config = mq.list_queues()[0].config
    assert (config.lock_duration_ms, config.ordering_mode) == (90_000, "group_fifo")
    assert config.retry_max_delay_ms == 7_200_000


@on_both_stores
def test_chosen_queues_are_paused_and_found(tab: Tab, mq: Embedded) -> None:
    for name in ("orders", "emails", "exports"):
        mq.create_queue(name)
    tab.go("#/queues")
    tab.page.get_by_label("Choose orders").check()
    tab.page.get_by_label("Choose exports").check()
    tab.click("Pause 2")
    tab.click("Pause")
    tab.see("Paused")
    assert {info.name for info in mq.list_queues() if info.paused} == {"orders", "exports"}


def test_typed_input_survives_a_refresh(tab: Tab, mq: Embedded) -> None:
    for name in ("orders", "emails"):
        mq.create_queue(name)
    tab.go("#/queues")
    tab.see("orders")
    tab.page.keyboard.press("/")
    tab.page.keyboard.type("ord")
    mq.send("orders", "x")
    tab.renew()
    expect(tab.page.get_by_role("row").filter(has_text="orders")).to_contain_text("1")
    expect(tab.page.get_by_role("link", name="emails")).to_have_count(0)
    search = tab.page.get_by_role("searchbox")
    expect(search).to_be_focused()
    expect(search).to_have_value("ord")
    tab.page.reload()
    expect(search).to_have_value("ord")


def test_a_list_of_thousands_of_queues_is_paged_and_searchable(tab: Tab, mq: Embedded) -> None:
    for number in range(10_000):
        mq.create_queue(f"tenant-{number}")
    tab.go("#/queues")
    tab.see("Show more: these are 100 of 10,000")
    tab.page.get_by_placeholder("Find by name").fill("tenant-199")
    expect(tab.page.get_by_role("row")).to_have_count(1 + 11)


def test_a_monitor_is_offered_nothing_to_do(guarded: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    guarded.fill("Token", MONITOR)
    guarded.click("Sign in")
    guarded.see("orders")
    guarded.go("#/queues")
    guarded.see("orders")
    expect(guarded.page.get_by_role("button", name="New queue")).to_have_count(0)
    expect(guarded.page.get_by_role("checkbox")).to_have_count(0)


def test_a_new_queue_does_not_reset_the_one_of_its_name(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders", dedup_window="1h", dlq_max_age=None)
    before = mq.list_queues()
    tab.go("#/queues")
    tab.page.get_by_role("heading", name="Queues", exact=True).wait_for()
    tab.click("New queue")
    tab.fill("Name", "orders")
    tab.answer("Create")
    tab.see("orders exists already")
    assert mq.list_queues() == before
