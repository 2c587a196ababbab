"""A dialog destroys something only while its warning is in sight, and never by input that was meant
for the view before that warning."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
from playwright.sync_api import expect

from console.conftest import ADMINISTRATOR
from console.test_confirmations import DEAD, QUEUED, SCHEDULE, arrange, open_dialog, shows, tick
from mqlite.broker import console
from mqlite.requests.topics import DeclareSubscription
from support.redrives import fail_all

PHONE, SHORT = {"width": 360, "height": 640}, {"width": 740, "height": 340}
IS_IN_SIGHT = """(node) => {
  const { left, right, top, bottom } = node.getBoundingClientRect();
  return [top + 2, bottom - 2].every((y) => node.contains(document.elementFromPoint((left + right) / 2, y)));
}"""


@dataclass
class Case:
    method: str
    """The request that destroys something."""
    address: str
    steps: list
    """As in `open_dialog`. The last one is the button that brings up the warning."""
    warning: str
    typed: str = ""
    before: Callable = lambda mq: None


def setting(label, value, warning, before=lambda mq: None):
    def change(tab, _):
        tab.see("More").click()
        field = tab.page.get_by_label(label, exact=True)
        field.uncheck() if value is False else field.fill(value)

    return Case("UpdateQueue", "#/queues/orders", ["Settings", change, "Save"], warning, "", before)


def record_replay(mq):
    mq.do(DeclareSubscription(topic="events", name="late", since_ms=0, only_record=True))


def change_filter(_, mq):
    mq.subscribe("news", "mail", expr="subject == 'b'")


CASES = {
    "purge all": Case("Purge", DEAD, ["Purge all", "Continue"], "2 dead letters of orders", "orders"),
    "purge ticked": Case("Purge", DEAD, [*tick(2, 3), "Purge 2"], "2 messages will be deleted"),
    "cancel a message": Case("ForceCancel", "#/queues/orders/4", ["Cancel"], "Message 4 will be deleted"),
    "cancel a published message": Case(
        "CancelMessage", "#/topics/events/messages/{}", ["Cancel message"], "1 of its deliveries",
        before=lambda mq: mq.publish("events", "e2").message_id,
    ),
    "delete matching": Case("BulkStep", QUEUED, ["Delete matching"], "2 jobs will be deleted", "delete"),
    "cancel matching": Case("BulkStep", QUEUED, ["Cancel matching"], "2 jobs will be canceled"),
    "delete ticked jobs": Case("BulkStep", QUEUED, [*tick("q1"), "Delete 1 job"], "their child jobs"),
    "cancel ticked jobs": Case("CancelJob", QUEUED, [*tick("q1"), "Cancel 1 job"], "their child jobs"),
    "cancel a job": Case("CancelJob", "#/jobs/q1", ["Cancel job"], "This cannot be undone"),
    "delete a queue": Case("DeleteQueue", "#/queues/orders", ["Delete"], "with 4 messages", "orders"),
    "unsubscribe": Case("Unsubscribe", "#/topics/news", ["Unsubscribe mail"], "with 0 messages"),
    "delete a topic": Case("DeleteTopic", "#/topics/events", ["Delete"], "its history", "events"),
    "delete a schedule": Case("DeleteSchedule", SCHEDULE, ["Delete"], "its past runs", "nightly"),
    "cancel a replay": Case("CancelReplay", "#/queues/late", ["Cancel replay"], "All copies", before=record_replay),
    "revoke a key": Case(
        "RevokeKey", "#/keys", ["Revoke"], "This cannot be undone",
        before=lambda mq: mq.create_key(id="1" * 32, name="first", permissions=["send"]),
    ),
    "lower a retention": Case(
        "CreateTopic", "#/topics/events", ["Retain", ("Keep messages for", "1h"), "Save"], "that are older than 1 h"
    ),
    "replace another's filter": Case(
        "Subscribe", "#/topics/news", ["everything", ("Filter", "subject == 'a'"), change_filter, "Save filter"], "to: subject == 'b'"
    ),
    "limit dead letters": setting("Dead letters, count", "1", "1 dead letter permanently. Failed jobs among them can then no"),
    "keep fewer completed messages": setting(
        "Keep completed messages", "0", "all records of completed messages",
        lambda mq: mq.update_queue("orders", retain_completed="1d"),
    ),
    "discard what expires": setting("Dead-letter what expires", False, "leave no dead letter"),
}  # fmt: skip


def test_every_destructive_request_of_the_console_has_a_case():
    source = "".join(each.read_text() for each in Path(console.__file__).parent.rglob("*.js"))
    verbs = "Delete|Purge|Cancel|Erase|Remove|Revoke|Discard|Unsubscribe|Bulk"
    methods = {*re.findall(rf"Service/(\w*(?:{verbs})\w*)", source)}
    assert "Purge" in methods
    assert methods <= {case.method for case in CASES.values()}


def record_changes(tab, method):
    sent = []

    def record(request):
        if request.url.endswith(f"/{method}") and not request.post_data_json.get("dry_run"):
            sent.append(request)

    tab.page.on("request", record)
    return sent


def confirm_button(tab):
    return tab.page.get_by_role("dialog").locator("footer button").last


@pytest.mark.parametrize("case", CASES.values(), ids=[*CASES])
@pytest.mark.parametrize(("device", "window"), [("mouse", PHONE), ("keyboard", SHORT)])
def test_only_a_deliberate_input_confirms_a_warning(guarded, mq, monkeypatch, case, device, window):
    # Maintenance would finish the short replay.
    monkeypatch.setattr("mqlite.engine.maintenance.sweeps.replays.finish_all", tuple)
    tab, page = guarded, guarded.page
    arrange(mq)
    address = case.address.format(case.before(mq))
    tab.fill("Token", ADMINISTRATOR)
    tab.click("Sign in")
    tab.see("Administrator")
    page.set_viewport_size(window)
    tab.go(address)
    sent = record_changes(tab, case.method)
    *steps, last = case.steps

    def bring_up_warning(tab, _):
        opener = page.get_by_role("button", name=last, exact=True).last
        expect(opener).to_be_visible()
        tab.set_animation_speed(0)
        if device == "mouse":
            opener.click()
        else:
            opener.focus()
            page.keyboard.down("Enter")

    open_dialog(tab, mq, [*steps, bring_up_warning, shows(case.warning)])
    warning = page.get_by_role("dialog").get_by_text(case.warning)
    confirm = confirm_button(tab)
    expect(confirm).to_have_class(re.compile("danger"))
    assert warning.evaluate(IS_IN_SIGHT)
    expect(confirm).to_be_in_viewport(ratio=0.9)

    if device == "mouse":
        box = confirm.bounding_box()
        page.mouse.click(box["x"] + box["width"] / 2, box["y"] + box["height"] / 2)
    else:
        page.keyboard.down("Enter")  # A key that is already down repeats.
        page.keyboard.up("Enter")
        for key in "Enter", "Enter":
            page.keyboard.press(key)
    expect(confirm).to_be_enabled()
    assert (sent, warning.evaluate(IS_IN_SIGHT)) == ([], True)

    tab.set_animation_speed(100)
    if case.typed:
        tab.fill(f"Type {case.typed} to confirm", case.typed)
    confirm.click() if device == "mouse" else confirm.press("Enter")
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert sent


def fail(mq, number):
    mq.send_batch("orders", ["x"] * number)
    for _ in range(number):
        mq.receive("orders")[0].reject()


def warn_of_limit(tab, mq):
    mq.create_queue("orders")
    fail(mq, 3)
    tab.go("#/queues/orders")
    open_dialog(tab, mq, CASES["limit dead letters"].steps)
    tab.see("delete 2 dead letters")
    return record_changes(tab, "UpdateQueue")


def test_enter_scrolls_back_to_a_warning_instead_of_confirming_it(tab, mq):
    tab.page.set_viewport_size(SHORT)
    sent = warn_of_limit(tab, mq)
    tab.page.get_by_label("Lock duration").press("Enter")
    warning = tab.page.get_by_role("alert")
    expect(warning).to_be_focused()
    assert (sent, warning.evaluate(IS_IN_SIGHT)) == ([], True)


def test_a_window_that_is_too_short_for_warning_and_button_can_still_confirm(tab, mq):
    tab.page.set_viewport_size({"width": 320, "height": 200})
    warn_of_limit(tab, mq)
    tab.answer("Save")
    tab.see("Saved")


def test_a_growing_loss_is_confirmed_once_more_but_not_endlessly(tab, mq):
    sent = warn_of_limit(tab, mq)
    fail(mq, 2)
    tab.answer("Save")
    expect(tab.see("delete 4 dead letters")).to_contain_text("also for any that are added")
    # Other values start again with an exact number.
    tab.fill("Dead letters, count", "2")
    tab.answer("Save")
    expect(tab.see("delete 3 dead letters")).not_to_contain_text("also for any")
    fail(mq, 1)
    tab.answer("Save")
    tab.see("delete 4 dead letters")
    assert sent == []
    fail(mq, 1)
    tab.answer("Save")
    tab.see("Saved")


def mistype(tab):
    tab.fill("Max deliveries", "0")
    tab.answer("Save")
    tab.see("must be more than 0")
    tab.fill("Max deliveries", "10")


@pytest.mark.parametrize("dismiss", [mistype, lambda tab: tab.answer("curl")])
def test_a_warning_that_has_disappeared_is_not_confirmed(tab, mq, dismiss):
    sent = warn_of_limit(tab, mq)
    dismiss(tab)
    expect(tab.page.get_by_role("alert")).to_have_count(0)
    tab.answer("Save")
    tab.see("delete 2 dead letters")
    assert sent == []


@pytest.mark.parametrize("change", ["ordering", "blocking"])
def test_a_setting_that_exposes_dead_letters_to_their_limit_warns(tab, mq, change):
    mq.create_queue("orders", ordering_mode="strict_fifo")
    fail(mq, 2)
    mq.update_queue("orders", block_on_dead_letter=True)
    mq.send("orders", "x")
    fail_all(mq, "orders")
    mq.update_queue("orders", dlq_max_age="1ms")
    mq.maintain()
    assert mq.stats("orders").dead_lettered == 1
    tab.go("#/queues/orders")
    tab.click("Settings")
    if change == "ordering":
        tab.page.get_by_label("Ordering").select_option("group_fifo")
    else:
        tab.see("More").click()
        tab.page.get_by_label("A dead letter keeps its group waiting").uncheck()
    tab.answer("Save")
    tab.see("1 dead letter permanently")


def test_a_warning_still_includes_later_arrivals_after_an_error(tab, mq):
    case = CASES["delete a queue"]
    arrange(mq)
    tab.go(case.address)
    open_dialog(tab, mq, [*case.steps, shows(case.warning)])
    mq.send("orders", "new")
    for typed, problem in (case.typed, "Nothing was deleted"), ("typo", "to confirm."):
        tab.fill(f"Type {case.typed} to confirm", typed)
        confirm_button(tab).click()
        expect(tab.page.get_by_role("alert")).to_contain_text(problem)
    expect(tab.page.locator(".warning")).to_contain_text("until then")


def test_a_first_warning_says_that_it_covers_arrivals_after_the_confirmation(tab, mq):
    case = CASES["delete a queue"]
    arrange(mq)
    tab.go(case.address)
    open_dialog(tab, mq, [*case.steps, shows(case.warning)])
    expect(tab.page.locator(".warning")).to_contain_text("after you confirm")


@pytest.mark.parametrize(("address", "name"), [("queues", "mail"), ("topics", "news")])
def test_messages_that_replace_the_counted_ones_need_another_confirmation(tab, mq, address, name):
    mq.subscribe("news", "mail")
    mq.send("news", "counted")
    tab.go(f"#/{address}/{name}")
    tab.click("Delete")
    tab.fill(f"Type {name} to confirm", name)
    mq.receive("mail")[0].complete()
    mq.send("news", "new")
    confirm_button(tab).click()
    tab.see("Nothing was deleted")
    assert [each.text for each in mq.peek("mail")] == ["new"]


def delete_600_messages(tab, mq, intercept):
    """A bulk action needs two steps for that many."""
    mq.create_queue("orders")
    mq.send_batch("orders", ["x"] * 600)
    tab.page.route("**/BulkStep", intercept)
    tab.go("#/queues/orders?state=active")
    open_dialog(tab, mq, ["Delete matching", shows("600 messages will be deleted")])
    tab.fill("Type delete to confirm", "delete")
    confirm_button(tab).click()


def test_an_interrupted_bulk_delete_says_what_is_gone(tab, mq):
    steps = itertools.count(1)

    def fail_second_step(route):
        if not route.request.post_data_json.get("dry_run") and next(steps) == 2:
            route.fulfill(status=503, json={"code": "unavailable", "message": "it is down"})
        else:
            route.continue_()

    delete_600_messages(tab, mq, fail_second_step)
    tab.see("At least 500 were deleted")
    mq.send("orders", "new")
    confirm_button(tab).click()
    tab.see("600 deleted")
    assert [each.text for each in mq.peek("orders")] == ["new"]


def test_a_gateways_error_after_a_stored_step_does_not_say_that_nothing_was_deleted(tab, mq):
    steps = itertools.count(1)

    def lose_response(route):
        if route.request.post_data_json.get("dry_run") or next(steps) > 1:
            route.continue_()
        else:
            route.fetch()
            route.fulfill(status=504, body="<html>Gateway Timeout</html>")

    delete_600_messages(tab, mq, lose_response)
    tab.see("Some may have been deleted")
    mq.send("orders", "new")
    confirm_button(tab).click()
    tab.see("100 of 600 deleted")
    assert [each.text for each in mq.peek("orders")] == ["new"]


def test_a_topic_with_many_subscriptions_is_surveyed_in_parts(tab, mq):
    for number in range(120):
        mq.subscribe("orders", f"shop{number:03}")
    mq.publish("orders", "counted")
    pending, peaks = set(), []
    tab.page.on("request", lambda each: (pending.add(each), peaks.append(len(pending))))
    tab.page.on("response", lambda each: pending.discard(each.request))
    tab.go("#/topics/orders")
    tab.page.get_by_role("button", name="Delete", exact=True).first.click()
    tab.see("120 subscriptions and 120 messages")
    assert max(peaks) < 100


def test_closing_the_dialog_during_the_count_saves_nothing(tab, mq):
    sent, held = warn_of_limit(tab, mq), []
    tab.page.route("**/Purge", lambda route: held.append(route))
    with tab.page.expect_request("**/Purge"):
        tab.answer("Save")
    tab.page.keyboard.press("Escape")
    expect(tab.page.get_by_role("dialog")).to_have_count(0)
    with tab.page.expect_request_finished(lambda request: request.url.endswith("/Purge")):
        held.pop().continue_()
    tab.click("Settings")
    tab.see("Lock duration")
    assert sent == []
