"""A redrive moves each dead letter once, and a purge keeps to the messages that it counted."""

import pytest

import mqlite
from console.conftest import on_both_stores
from mqlite.clock import ManualClock
from support.redrives import FailingAgain, add_dead_letters


@pytest.fixture
def mq(database):
    with mqlite.open(database, clock=ManualClock()) as queue:
        yield queue


@pytest.fixture
def site(tab, mq):
    mq.create_queue("q")
    add_dead_letters(mq, "q", 25)
    site = FailingAgain(mq, tab.url, "q")
    site.before_redrive = lambda: mq.clock.advance(1)
    site.lose_response = False

    def forward(route):
        body = route.request.post_data_json
        # The manual clock would never end the pauses of a rate. The rate still sets the page's size.
        status, response = site("Redrive", body | {"rate_per_sec": 0})
        if site.lose_response and not body.get("dry_run"):
            site.lose_response = False
            return route.abort()
        return route.fulfill(status=status, json=response)

    tab.page.route("**/*AdminService/Redrive", forward)
    tab.go("#/queues/q?state=dead_lettered")
    return site


def open_redrive(tab):
    tab.click("Redrive all")
    tab.fill("Messages a second", "5")
    tab.answer("Continue")


@pytest.mark.parametrize("stop_after", [None, 3])
@on_both_stores
def test_each_dead_letter_is_moved_once(tab, site, stop_after):
    site.stop_after = stop_after
    open_redrive(tab)
    tab.answer("Redrive 25")
    tab.see("25 redriven")
    assert site.delivered == [*range(1, 26)]


@on_both_stores
def test_a_call_that_skips_messages_and_stops_early_is_not_repeated(tab, site, mq):
    site.stop_after = 3
    open_redrive(tab)
    tab.see("25 dead letters")
    mq.purge("q", [1, 2, 12])
    tab.answer("Redrive 25")
    tab.see("22 of 25 redriven")
    assert site.delivered == [*range(3, 12), *range(13, 26)]


@on_both_stores
def test_a_second_confirmation_continues_after_a_lost_response(tab, site):
    site.lose_response = True
    open_redrive(tab)
    tab.answer("Redrive 25")
    tab.see("cannot be reached")
    tab.answer("Redrive 25")
    tab.see("15 of 25 redriven, and up to 10 more by a call whose response was lost")
    assert site.delivered == [*range(1, 26)]


@on_both_stores
def test_a_short_page_is_not_the_last(tab, site):
    def shorten(route):
        body = route.request.post_data_json
        route.continue_(post_data=body | {"max": min(body["max"], 4)})

    tab.page.route("**/*QueueService/Peek", shorten)
    open_redrive(tab)
    tab.answer("Redrive 25")
    tab.see("25 redriven")
    assert site.delivered == [*range(1, 26)]


@on_both_stores
def test_a_purge_keeps_messages_that_become_old_enough_later(tab, site, mq):
    mq.clock.advance(7_200_000)
    young = add_dead_letters(mq, "q", 3)
    tab.click("Purge all")
    tab.fill("Older than", "1h")
    tab.answer("Continue")
    tab.fill("Type q to confirm", "q")
    mq.clock.advance(7_200_000)
    mq.purge("q", [1])
    tab.answer("Purge 25")
    tab.see("24 of 25 purged")
    assert [each.seq_number for each in mq.peek("q")] == young


def test_a_redrive_shows_the_jobs_that_it_leaves_out(tab, mq):
    mq.create_queue("q")
    original = mq.enqueue("q", subject="pay")
    mq.receive("q")[0].reject("Down")
    mq.rerun_job(original)
    mq.receive("q")[0].reject("Down")
    tab.go("#/queues/q?state=dead_lettered")
    tab.click("Redrive all")
    tab.answer("Continue")
    tab.see("1 will be left out")
    tab.answer("Redrive 1")
    tab.see("1 of 2 redriven, 1 left out because a rerun has replaced the job")
