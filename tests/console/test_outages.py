"""What the console says when the broker's responses are lost or late."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from console.conftest import on_file_and_postgres

pytestmark = on_file_and_postgres


@pytest.mark.parametrize(
    ("address", "verb"), [("#/queues/billing", "Send"), ("#/topics/orders", "Publish")]
)
def test_a_lost_response_says_that_the_message_may_have_been_sent(tab, mq, address, verb):
    def lose_response(route):
        route.fetch()
        route.abort()

    mq.subscribe("orders", "billing")
    tab.go(address)
    tab.click(verb)
    tab.page.route(f"**/*QueueService/{verb}", lose_response)
    tab.fill("Body", "{")
    submit = tab.page.get_by_role("dialog").locator("footer button").last
    submit.click()
    tab.see("not valid JSON")
    expect(tab.page.get_by_role("dialog")).not_to_contain_text("may have been sent")
    tab.fill("Body", "{}")
    submit.click()
    expect(tab.page.get_by_role("alert")).to_contain_text("The message may have been sent")
    assert mq.stats("billing").total == 1


def test_a_silent_broker_makes_the_page_say_how_old_its_data_is(tab, mq):
    """A stopped process still accepts connections, and never responds."""
    mq.create_queue("orders")
    tab.page.clock.install()
    tab.go("#/queues")
    tab.page.reload()
    tab.see("orders")
    held = []
    tab.page.route("**/mqlite.v1.*/*", lambda route: held.append(route))
    with tab.page.expect_request("**/ListRecentStats"):
        tab.renew()
    tab.page.clock.fast_forward(15_000)
    notice = tab.see("Showing data from")
    expect(notice).to_contain_text("s ago. The broker has not responded yet")
    tab.page.clock.fast_forward(50_000)
    expect(notice).to_contain_text("has not responded for a minute")
    expect(notice).to_contain_text("1 min ago")

    mq.create_queue("later")
    tab.page.unroute_all()
    tab.page.clock.fast_forward(5_000)
    tab.see("later")
    expect(notice).to_have_count(0)
