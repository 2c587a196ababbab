"""The console sets a topic's `retain`, shows its history, and replays it after a preview."""

from playwright.sync_api import expect

from console.conftest import on_both_stores
from console.test_queue import HOSTILE
from mqlite.requests.topics import DeclareSubscription


@on_both_stores
def test_a_history_is_kept_searched_and_replayed(tab, mq):
    mq.subscribe("orders", "billing", expr='subject != "other"')
    tab.go("#/topics/orders")
    tab.click("Retain")
    tab.page.get_by_label("Keep messages for").fill("7d")
    tab.click("Save")
    tab.see("Saved")
    for subject in ("placed", HOSTILE, "other"):
        mq.publish("orders", f"body of {subject[:5]}", subject=subject)
    mq.receive("billing", max_messages=9, mode="receive_and_delete")
    tab.page.get_by_label("Search the history").fill('subject != "placed"')
    tab.click("Search")
    tab.see("body of other")
    tab.check_looks()

    tab.go("#/queues/billing")
    tab.click("Replay")
    tab.click("Preview")
    tab.see("2 messages will be delivered to billing again")
    tab.see("reaches back only to")
    tab.check_looks()
    assert mq.stats("billing").total == 0
    tab.page.get_by_role("dialog").get_by_role("button", name="Replay").click()
    expect(tab.see("2 messages replayed")).to_contain_text("reaches back only to")
    assert [each.replayed for each in mq.peek("billing")] == [True, True]


@on_both_stores
def test_a_replay_is_canceled_with_a_button(tab, mq, monkeypatch):
    # Maintenance would finish this short replay before the click.
    monkeypatch.setattr("mqlite.engine.maintenance.sweeps.replays.finish_all", tuple)
    mq.create_topic("orders", retain="7d")
    mq.do(DeclareSubscription(topic="orders", name="late", since_ms=0, only_record=True))
    tab.go("#/queues/late")
    tab.click("Cancel replay")
    tab.check_looks()
    tab.click("Remove copies")
    tab.see("misses the messages published from")
