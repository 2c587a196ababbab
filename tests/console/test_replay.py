"""The console sets a topic's `retain`, shows its history, and replays it after a preview."""

from console.test_queue import HOSTILE


def test_a_history_is_kept_searched_and_replayed(tab, mq):
    mq.subscribe("orders", "billing", expr='subject != "other"')
    tab.go("#/topics/orders")
    tab.click("Retain")
    tab.page.get_by_label("Keep events for").fill("7d")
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
    tab.see("2 events will be delivered to billing again")
    tab.see("reaches back only to")
    tab.check_looks()
    assert mq.stats("billing").total == 0
    tab.page.get_by_role("dialog").get_by_role("button", name="Replay").click()
    tab.see("2 events replayed")
    assert [each.replayed for each in mq.peek("billing")] == [True, True]
