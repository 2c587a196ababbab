"""The overview: whether the broker is healthy, and which queues are stuck and why."""

from __future__ import annotations

from playwright.sync_api import Browser, expect

import mqlite
from console.tab import Tab
from mqlite.broker.serve import serving
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import WorkerReport
from mqlite.types.messages import OutMessage


def test_the_overview_shows_stuck_queues_and_the_cause(tab: Tab, mq: Embedded) -> None:
    expect(tab.see("No queues yet")).to_be_in_viewport()
    tab.check_looks()
    mq.create_queue("orders", max_delivery_count=1)
    tab.renew()
    tab.see("Nothing is stuck")
    mq.send_batch("orders", [OutMessage(body=b"x")] * 1235)
    for message in mq.receive("orders"):
        message.abandon(error="ValueError: <img src=x onerror=alert(1)>")
    mq.create_queue("emails")
    mq.pause_queue("emails")
    tab.renew()
    tab.see("1,234")
    row = tab.page.get_by_role("listitem").filter(has_text="1 failed")
    expect(row).to_contain_text("ValueError: <img src=x onerror=alert(1)>")
    tab.check_looks()
    row.get_by_role("link", name="orders").click()
    expect(tab.page).to_have_url(f"{tab.url}/ui/#/queues/orders?state=dead_lettered")


def test_the_overview_shows_queues_without_a_receiver(chromium: Browser) -> None:
    clock = ManualClock()
    with (
        mqlite.open(":memory:", clock=clock) as mq,
        serving(mq, tokens="off") as url,
        Tab.opened(chromium, url) as tab,
    ):
        mq.create_queue("orders")
        mq.create_queue("emails")
        mq.send_batch("emails", [b"x"] * 2)
        clock.advance(600_000)
        mq.send("orders", b"x")
        tab.renew()
        tab.see("no receiver")
        expect(tab.page.get_by_role("listitem")).to_have_text(
            ["emailsno receiver2 queued, the oldest sent 10 min ago"]
        )
        expect(tab.page.get_by_role("img", name="Backlog")).to_have_accessible_name(
            "Backlog: queued 3"
        )


def test_the_broker_page_shows_maintenance_and_requests(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    tab.go("#/broker")
    expect(tab.page.get_by_role("row").filter(has_text="Expired messages")).to_be_visible()
    tab.renew()
    expect(tab.page.get_by_role("row").filter(has_text="Observe")).to_be_visible()
    tab.check_looks()


def test_the_broker_page_estimates_space_only_on_request(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    mq.create_queue("later")
    mq.send("orders", b"x" * 500_000)
    tab.go("#/broker")
    space = tab.page.get_by_role("region", name="Space by queue")
    expect(space).to_contain_text("orders")
    mq.send("later", b"x")
    tab.renew()
    expect(space).not_to_contain_text("later")
    tab.page.get_by_role("button", name="Estimate again").click()
    expect(space).to_contain_text("later")
    tab.check_looks()


def test_maintenance_tasks_are_shown_by_readable_names(tab: Tab, mq: Embedded) -> None:
    tab.go("#/broker")
    tab.see("Expired leases")
    shown = tab.page.get_by_role("region", name="Maintenance").get_by_role("cell").all_inner_texts()
    assert not {each.task for each in mq.observe().maintenance}.intersection(shown)


def test_dead_workers_unattended_jobs_and_limited_waits_are_shown(chromium: Browser) -> None:
    clock = ManualClock()
    with (
        mqlite.open(":memory:", clock=clock) as mq,
        serving(mq, tokens="off") as url,
        Tab.opened(chromium, url) as tab,
    ):
        mq.subscribe("orders", "billing")
        for queue in ("api", "mail"):
            mq.create_queue(queue)
        for _ in range(2):
            mq.enqueue("api", limit=mqlite.limit("api", rate=1, per="1h"))
        mq.receive("api")[0].complete()
        clock.advance(480_000)
        mq.enqueue("mail", json={}, subject="send")
        mq.do(Heartbeat(worker=WorkerReport(id="killed", queues=["mail"])))
        clock.advance(120_000)
        problem = "its child processes fail to start: OSError: <b>no model in " + "/folder" * 12
        for name in ("web-1", "web-2"):
            mq.do(Heartbeat(worker=WorkerReport(id=name, queues=["mail"], problem=problem)))
        tab.renew()
        for text in (problem, "web-1 and 1 more", "no heartbeat for", "no worker"):
            tab.see(text)
        expect(tab.page.get_by_text("healthy")).to_have_count(0)
        expect(tab.page.get_by_role("img", name="Longest wait")).to_have_accessible_name(
            "Longest wait: oldest 10 min"
        )
        tab.check_looks()
        tab.go("#/workers")
        tab.see("2 cannot run jobs, 1 without a heartbeat")
        tab.see(problem)
        tab.check_looks()
        mq.publish("orders", "placed")
        clock.advance(3_600_000)
        tab.go("#/")
        tab.renew()
        tab.see("subscriber stalled")
        tab.check_looks()
