"""The layout around all pages, and signing in."""

from __future__ import annotations

import pytest
from playwright.sync_api import Browser, expect
from starlette.applications import Starlette
from starlette.routing import Mount

import mqlite
from broker.test_mount import running
from console.conftest import ADMINISTRATOR, MONITOR
from console.tab import Tab
from mqlite.broker.serve import asgi, serving
from mqlite.embedded import Embedded
from mqlite.types.keys import generate_key_id


def test_sign_in_needs_a_valid_token_and_sign_out_forgets_it(guarded: Tab) -> None:
    guarded.see("Sign in")
    guarded.check_looks()
    guarded.fill("Token", "wrong")
    guarded.click("Sign in")
    guarded.see("the bearer token is not valid")
    guarded.fill("Token", ADMINISTRATOR)
    guarded.click("Sign in")
    guarded.see("No queues yet")
    guarded.page.reload()
    guarded.see("No queues yet")
    assert ADMINISTRATOR not in str(guarded.page.evaluate("JSON.stringify(localStorage)"))
    guarded.click("Sign out")
    guarded.see("Sign in")
    assert guarded.page.evaluate("sessionStorage.length") == 0


def test_a_monitor_can_sign_in(guarded: Tab) -> None:
    guarded.fill("Token", MONITOR)
    guarded.click("Sign in")
    guarded.see("No queues yet")


def test_a_key_that_is_revoked_ends_the_session(guarded: Tab, mq: Embedded) -> None:
    made = mq.create_key(generate_key_id(), name="operator", permissions=["manage"])
    guarded.fill("Token", made.token)
    guarded.click("Sign in")
    guarded.see("No queues yet")
    mq.revoke_key(made.key.id)
    guarded.renew()
    guarded.see("You are signed out: the bearer token is not valid")


def test_a_key_without_the_permission_gets_an_explanation(guarded: Tab, mq: Embedded) -> None:
    made = mq.create_key(generate_key_id(), name="sender", permissions=["send"])
    guarded.fill("Token", made.token)
    guarded.click("Sign in")
    guarded.see("this needs the permission manage, or the token of a monitor")


def test_data_that_cannot_be_refreshed_is_marked_as_stale(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    tab.renew()
    tab.see("orders")
    tab.page.context.set_offline(True)
    tab.renew()
    tab.see("Showing data from")
    tab.see("cannot be reached")
    tab.see("orders")
    tab.page.context.set_offline(False)
    tab.renew()
    expect(tab.page.get_by_text("Showing data from")).to_have_count(0)


def test_the_console_can_sign_in_to_another_broker(guarded: Tab) -> None:
    with (
        mqlite.open(":memory:") as other,
        serving(other, tokens=[ADMINISTRATOR], cors=guarded.url) as url,
    ):
        other.create_queue("elsewhere")
        guarded.fill("Token", ADMINISTRATOR)
        guarded.page.get_by_text("Another broker").click()
        guarded.fill("URL", url)
        guarded.click("Sign in")
        guarded.see("elsewhere")


@pytest.mark.parametrize("url", ["queue:6754", "file:///etc/passwd", "http://me:secret@queue"])
def test_an_invalid_broker_url_is_reported(guarded: Tab, url: str) -> None:
    guarded.page.get_by_text("Another broker").click()
    guarded.fill("URL", url)
    guarded.click("Sign in")
    guarded.see(
        "The URL of a broker begins with http:// or https://, and has no user name or password"
    )


def test_relative_times_use_the_clock_of_the_broker(tab: Tab, mq: Embedded) -> None:
    """Also if the browser's clock is an hour off."""
    mq.create_queue("orders")
    mq.send("orders", "hello", at="40m")
    tab.page.clock.install(time=mq.clock.now() / 1000 + 3600)
    tab.go("#/queues/orders?state=scheduled")
    tab.see("in 39 min")


def test_a_dialog_closes_on_navigation(tab: Tab, mq: Embedded) -> None:
    """What it would do stands nowhere on the page that is there then."""
    mq.create_queue("orders")
    tab.go("#/queues")
    tab.click("orders")
    tab.click("Delete")
    expect(tab.page.get_by_role("dialog")).to_be_visible()
    tab.page.go_back()
    expect(tab.page.get_by_role("dialog")).to_have_count(0)


def test_the_console_works_when_mounted_in_another_application(
    chromium: Browser, mq: Embedded
) -> None:
    mounted = Starlette(routes=[Mount("/queue", asgi(mq, tokens="off"))])
    with running(mounted) as url, Tab.opened(chromium, f"{url}/queue") as tab:
        tab.see("No queues yet")


def test_the_address_of_the_broker_leads_a_browser_here(guarded: Tab) -> None:
    guarded.see("Sign in")
    guarded.page.goto(guarded.url)
    expect(guarded.page).to_have_url(f"{guarded.url}/ui/")
    guarded.see("Sign in")
