"""Each action of the console touches only what its dialog showed, although the data changes between the
dialog and its confirmation."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec
import pytest
from playwright.sync_api import expect

import mqlite
from console.conftest import ADMINISTRATOR
from console.tab import Tab
from mqlite import testing
from support import patience
from support.redrives import fail_all

GONE = None


def arrange(mq):
    """The site that every case starts from. A message's text is its name in the results."""
    mq.create_queue("empty")
    mq.create_queue("orders", lock_duration="1h", dlq_max_age="1d")
    mq.send_batch("orders", ["slow", "dead1", "dead2"])
    mq.send("orders", "waiting", delay="1h")
    # "slow" has the lowest number, so it is the oldest dead letter if it fails later.
    slow, *others = mq.receive("orders", max_messages=3)
    for message in others:
        message.reject("outage")
    mq.create_queue("work")
    for id_ in ("f1", "f2"):
        mq.enqueue("work", id_, id=id_, subject="mail", retain="1d")
    fail_all(mq, "work")
    for id_ in ("q1", "q2"):
        mq.enqueue("work", id_, id=id_, subject="pay", retain="1d")
    mq.create_topic("events", retain="1d")
    mq.subscribe("events", "billing")
    mq.create_topic("news")
    mq.subscribe("news", "mail")
    mq.publish("events", "e1")
    mq.create_schedule("nightly", queue="orders", cron="0 3 29 2 *", body="night")
    mq.set_limit("api", concurrency=1, rate=5, per="1s")
    return slow


def snapshot(mq):
    """Returns everything that an action can touch, by name."""
    found = {}
    for queue in mq.list_queues():
        found[f"queue {queue.name}"] = "exists"
        found |= {f"{queue.name}.{k}": v for k, v in msgspec.to_builtins(queue.config).items()}
        copies = Counter()
        for message in mq.peek(queue.name, max_messages=100):
            if not message.job_id:
                copies[message.text] += 1
                name = f"{queue.name}/{message.text}{'+' * (copies[message.text] - 1)}"
                found[name] = message.state
    for job in mq.list_jobs():
        found[f"job {job.id}"] = job.state
    for queue in ("work",) if "queue work" in found else ():
        found |= {f"priority {m.job_id}": m.priority for m in mq.peek(queue) if m.priority}
    found |= {f"topic {each.name}": each.retain_ms for each in mq.list_topics()}
    found |= {f"filter {each.name}": each.expr for each in mq.list_subscriptions()}
    for each in mq.list_schedules():
        found[f"schedule {each.name}"] = f"{each.cron} {each.message.subject}".strip()
    for each in mq.list_limits():
        if each.override:
            found[f"limit {each.key}"] = (each.override.concurrency, each.override.rate)
    found |= {f"key {each.name}": bool(each.revoked_at_ms) for each in mq.list_keys().keys}
    return found


def changes(before, after):
    """A deleted queue's settings are left out."""
    names = [name for name in before | after if before.get(name) != after.get(name)]
    gone = [name.split()[1] for name in names if name.startswith("queue ") and name not in after]
    return {name: after.get(name) for name in names if name.partition(".")[0] not in gone}


@dataclass
class Case:
    address: str
    steps: list
    """How to open the dialog: a button to click, a (label, text) to fill in, or a pattern to wait for."""
    meanwhile: Callable
    touched: dict
    """What the action changes in the end."""
    asks_again: str = ""
    """The reason that the dialog gives for not acting at the first confirmation."""
    refuses: str = ""
    before: Callable = field(default=lambda mq: None)
    """Adds to the site. Its result replaces any braces in the address."""


def shows(text):
    return re.compile(re.escape(text))


def tick(*names):
    return [(f"Choose {name}", True) for name in names]


def typed(name):
    return (f"Type {name} to confirm", name)


def enqueue(id_, subject="pay", **options):
    return lambda mq, _: mq.enqueue("work", id_, id=id_, subject=subject, **options)


def send(queue, text="new"):
    return lambda mq, _: mq.send(queue, text)


def fail_slow(mq, slow):
    slow.reject("later")


def fail_another_job(mq, _):
    mq.enqueue("work", "f3", id="f3", subject="mail", priority=9)
    mq.receive("work")[0].reject("still broken")


def reuse_f1(mq, _):
    mq.delete_matching(job="f1")
    mq.enqueue("work", "other", id="f1", priority=9)
    mq.receive("work")[0].reject("still broken")


def replace_q1(mq, _):
    mq.receive("work")[0].complete()
    enqueue("q3")(mq, _)


def recreate_queue(name):
    def recreate(mq, _):
        delete_queue(mq, name)
        mq.create_queue(name)

    return recreate


def delete_queue(mq, name):
    [generation] = [each.generation for each in mq.list_queues() if each.name == name]
    mq.delete_queue(name, generation=generation, discard_messages=True)


def unsubscribe_mail(mq, _):
    [generation] = [each.generation for each in mq.list_queues() if each.name == "mail"]
    mq.unsubscribe("news", "mail", generation=generation)


def recreate_schedule(mq, _):
    mq.delete_schedule("nightly")
    mq.create_schedule("nightly", queue="orders", cron="0 4 29 2 *", body="other")


def fail_billing(mq):
    mq.subscribe("events", "audit")
    published = mq.publish("events", "e2")
    fail_all(mq, "billing")
    return published.message_id


def receive_elsewhere(mq, _):
    for message in mq.peek("empty"):
        mq.cancel("empty", message.seq_number, force=True)
    mq.send("empty", "new")
    mq.receive("empty")


DEAD = "#/queues/orders?state=dead_lettered"
QUEUED = "#/jobs?queue=work&state=queued"
FAILED = "#/jobs?queue=work&state=failed"
SCHEDULE = "#/schedules/orders/nightly"
DELETE_QUEUED = ["Delete matching", shows("2 jobs will be deleted"), typed("delete")]
ARRIVED = "messages have arrived"
DELETED = "was deleted meanwhile"
MESSAGES = {f"orders/{name}": GONE for name in ("slow", "dead1", "dead2", "waiting")}

CASES = {
    # Actions on all that match
    "delete matching, more arrive": Case(
        QUEUED, DELETE_QUEUED, enqueue("q3"),
        {"job q1": GONE, "job q2": GONE, "job q3": GONE}, "3 match now, not 2",
    ),
    "delete matching, one leaves and one arrives": Case(
        QUEUED, DELETE_QUEUED, replace_q1, {"job q2": GONE, "job q3": GONE}, "newer jobs match now"
    ),
    "delete matching, one leaves": Case(
        QUEUED, DELETE_QUEUED, lambda mq, _: mq.receive("work"), {"job q2": GONE}
    ),
    "delete matching, others arrive that do not match": Case(
        QUEUED, DELETE_QUEUED, enqueue("later", delay="1h"), {"job q1": GONE, "job q2": GONE}
    ),
    "delete matching messages": Case(
        "#/queues/orders?state=scheduled",
        ["Delete matching", shows("1 message will be deleted"), typed("delete")],
        lambda mq, _: mq.send("orders", "new", delay="1h"),
        {"orders/waiting": GONE, "orders/new": GONE}, "2 match now, not 1",
    ),
    "cancel matching": Case(
        QUEUED, ["Cancel matching", shows("2 jobs will be canceled")], enqueue("q3"),
        dict.fromkeys(["job q1", "job q2", "job q3"], "canceled"), "3 match now, not 2",
    ),
    "retry matching": Case(
        FAILED, ["Retry matching", shows("2 jobs will be retried")], fail_another_job,
        dict.fromkeys(["job f1", "job f2", "job f3"], "queued"), "3 match now, not 2",
    ),
    "prioritize matching": Case(
        QUEUED, ["Prioritize matching", shows("2 jobs will get"), ("Priority (higher runs first)", "5")],
        enqueue("q3"), {f"priority q{n}": 5 for n in (1, 2, 3)}, "3 match now, not 2",
    ),
    "delete a failure group": Case(
        "#/failures?queue=work", ["still broken", "Delete all", shows("2 jobs will be"), typed("delete")],
        fail_another_job, dict.fromkeys(["job f1", "job f2", "job f3", "priority f3"], GONE),
        "3 match now, not 2",
    ),
    # Dead letters and ticked messages
    "purge all": Case(
        DEAD, ["Purge all", "Continue", shows("2 dead letters"), typed("orders")], fail_slow,
        {"orders/dead1": GONE, "orders/dead2": GONE},
    ),
    "purge the oldest": Case(
        DEAD, ["Purge all", ("At most", "1"), "Continue", shows("1 dead letter"), typed("orders")],
        lambda mq, slow: mq.redrive("orders", max_messages=1), {},
    ),
    "redrive all": Case(
        DEAD, ["Redrive all", "Continue", shows("2 dead letters")], fail_slow,
        {"orders/dead1": "active", "orders/dead2": "active"},
    ),
    "redrive ticked": Case(DEAD, [*tick(3), "Redrive"], fail_slow, {"orders/dead2": "active"}),
    "purge ticked, one was redriven": Case(
        DEAD, [*tick(2, 3), "Purge 2"], lambda mq, _: mq.redrive("orders", [2]), {"orders/dead2": GONE}
    ),
    "cancel ticked messages": Case(
        "#/queues/orders", [*tick(4), "Cancel"], send("orders"), {"orders/waiting": GONE}
    ),
    "deliver now": Case(
        "#/queues/orders/4", ["Deliver now"], lambda mq, _: mq.send("orders", "new", delay="1h"),
        {"orders/waiting": "active"},
    ),
    "retry a ticked dead letter's job": Case(
        "#/queues/work", [*tick(5), "Retry"], fail_another_job, {"job f1": "queued"}
    ),
    "reject a message that another receiver has": Case(
        "#/queues/empty", ["Receive", "Reject"], receive_elsewhere, {}, refuses="lock",
        before=lambda mq: mq.send("empty", "first"),
    ),
    # Single jobs
    "retry ticked jobs": Case(
        "#/jobs", [*tick("f1", "q1"), "Retry 1 job"], fail_another_job, {"job f1": "queued"}
    ),
    "cancel ticked jobs, one has completed": Case(
        "#/jobs", [*tick("q1", "q2"), "Cancel 2 jobs"], replace_q1, {"job q2": "canceled"}
    ),
    "delete ticked jobs, one was retried": Case(
        "#/jobs", [*tick("f1", "f2", "q2"), "Delete 3 jobs"], lambda mq, _: mq.retry_job("f1"),
        {"job f2": GONE, "job q2": GONE},
    ),
    "delete ticked jobs, one is another job by now": Case(
        "#/jobs", [*tick("f1", "f2"), "Delete 2 jobs"], reuse_f1, {"job f2": GONE}
    ),
    "delete ticked jobs, one was canceled": Case(
        "#/jobs", [*tick("q1", "q2"), "Delete 2 jobs"], lambda mq, _: mq.cancel_job("q1"), {"job q2": GONE}
    ),
    "delete a ticked chain": Case(
        "#/jobs", [*tick("q1", "next"), "Delete 2 jobs"], enqueue("q3"),
        {"job q1": GONE, "job next": GONE},
        before=lambda mq: mq.enqueue("work", "next", id="next", after=["q1"]),
    ),
    "cancel a job that has completed": Case("#/jobs/q1", ["Cancel job"], replace_q1, {}),
    "retry a job that was rerun": Case(
        "#/jobs/f1", ["Retry"], lambda mq, _: mq.rerun_job("f1"),
        {"job f1": "queued"}, "the job was rerun meanwhile",
    ),
    "update a job": Case(
        "#/jobs/q1", ["Update job", ("Priority", "3")],
        lambda mq, _: mq.update_job("q1", at="1h"), {"priority q1": 3},
    ),
    # Queues
    "delete an empty queue": Case(
        "#/queues/empty", ["Delete", shows("0 messages"), typed("empty")], send("empty"),
        {"queue empty": GONE, "empty/new": GONE}, "it holds 1 message now",
    ),
    "delete a queue that has grown": Case(
        "#/queues/orders", ["Delete", shows("4 messages, 1 schedule"), typed("orders")], send("orders"),
        MESSAGES | {"queue orders": GONE, "orders/new": GONE, "schedule nightly": GONE}, ARRIVED,
    ),
    "delete a queue that has shrunk": Case(
        "#/queues/orders", ["Delete", typed("orders")], lambda mq, _: mq.purge("orders"),
        dict.fromkeys(["queue orders", "orders/slow", "orders/waiting", "schedule nightly"], GONE),
    ),
    "delete a queue that got a schedule": Case(
        "#/queues/empty", ["Delete", typed("empty")],
        lambda mq, _: mq.create_schedule("new", queue="empty", cron="0 3 29 2 *"),
        {"queue empty": GONE, "schedule new": GONE}, "there is more to delete now",
    ),
    "delete a queue that was recreated": Case(
        "#/queues/empty", ["Delete", typed("empty")], recreate_queue("empty"), {}, refuses="was recreated"
    ),
    "save settings": Case(
        "#/queues/orders", ["Settings", ("Max deliveries", "3")],
        lambda mq, _: mq.update_queue("orders", dlq_max_age="30d"), {"orders.max_delivery_count": 3},
    ),
    "save a subscription's settings": Case(
        "#/queues/billing", ["Settings", ("Max deliveries", "3")],
        lambda mq, _: mq.update_queue("billing", lock_duration="1h"), {"billing.max_delivery_count": 3},
    ),
    "save the settings of a deleted queue": Case(
        "#/queues/empty", ["Settings", ("Max deliveries", "3")],
        lambda mq, _: delete_queue(mq, "empty"), {}, refuses=DELETED,
    ),
    "save the settings of a recreated queue": Case(
        "#/queues/empty", ["Settings", ("Max deliveries", "3")], recreate_queue("empty"), {}, refuses=DELETED
    ),
    "create a queue that exists by now": Case(
        "#/queues", ["New queue", ("Name", "new"), ("Max deliveries", "3")],
        lambda mq, _: mq.create_queue("new"), {}, refuses="exists already",
    ),
    # Topics
    "unsubscribe an empty subscription": Case(
        "#/topics/news", ["Unsubscribe mail", shows("0 messages")], lambda mq, _: mq.publish("news", "new"),
        {"queue mail": GONE, "filter mail": GONE, "mail/new": GONE}, ARRIVED,
    ),
    "delete an empty topic": Case(
        "#/topics/news", ["Delete", shows("0 messages"), typed("news")], lambda mq, _: mq.publish("news", "new"),
        dict.fromkeys(["topic news", "queue mail", "filter mail", "mail/new"], GONE), ARRIVED,
    ),
    "delete a topic that got a subscription": Case(
        "#/topics/events", ["Delete", shows("its history"), typed("events")],
        lambda mq, _: mq.subscribe("events", "new"),
        dict.fromkeys(["topic events", "queue billing", "filter billing", "billing/e1", "queue new", "filter new"], GONE),
        "there is more to delete now",
    ),
    "delete a topic that was recreated": Case(
        "#/topics/news", ["Delete", typed("news")],
        lambda mq, _: (mq.delete_topic("news"), mq.create_topic("news")), {}, refuses=DELETED,
    ),
    "subscribe to a deleted topic": Case(
        "#/topics/news", ["Subscribe", ("Name", "new")], lambda mq, _: mq.delete_topic("news"), {}, refuses=DELETED
    ),
    "save a filter that was changed": Case(
        "#/topics/news", ["everything", ("Filter", "subject == 'a'")],
        lambda mq, _: mq.subscribe("news", "mail", expr="subject == 'b'"),
        {"filter mail": "subject == 'a'"}, "changed meanwhile, to: subject == 'b'",
    ),
    "save a filter without a change": Case(
        "#/topics/news", ["everything"], lambda mq, _: mq.subscribe("news", "mail", expr="subject == 'b'"), {}
    ),
    "save the filter of a deleted subscription": Case(
        "#/topics/news", ["everything", ("Filter", "subject == 'a'")], unsubscribe_mail, {}, refuses=DELETED
    ),
    "retain, which was raised": Case(
        "#/topics/events", ["Retain", ("Keep messages for", "2d")],
        lambda mq, _: mq.create_topic("events", retain="30d"), {"topic events": 172_800_000}, "now keeps messages for 30 d",
    ),
    "retain without a change": Case(
        "#/topics/events", ["Retain"], lambda mq, _: mq.create_topic("events", retain="30d"), {}
    ),
    "retain of a deleted topic": Case(
        "#/topics/news", ["Retain", ("Keep messages for", "2d")], lambda mq, _: mq.delete_topic("news"), {}, refuses=DELETED
    ),
    "replay until now": Case(
        "#/queues/billing", ["Replay", "Preview", shows("1 message will be delivered")],
        lambda mq, _: mq.publish("events", "new"), {"billing/e1+": "active", "billing/new+": "active"}, "2 match now, not 1",
    ),
    "replay a closed period": Case(
        "#/queues/billing", ["Replay", ("Until", "1ms"), "Preview", shows("1 message will be delivered")],
        lambda mq, _: mq.publish("events", "new"), {"billing/e1+": "active"},
    ),
    "cancel a replay that has ended": Case(
        "#/queues/billing", ["Cancel replay"], lambda mq, _: mq.replay("billing", since="1h"), {}, refuses="replay"
    ),
    "cancel a published message that was redriven": Case(
        "#/topics/events/messages/{}", ["Cancel message", shows("1 of its deliveries")],
        lambda mq, _: mq.redrive("billing"), {"billing/e2": GONE, "audit/e2": GONE}, "other deliveries are unfinished",
        before=fail_billing,
    ),
    # Schedules, limits and keys
    "save a schedule": Case(
        SCHEDULE, ["Edit", ("Cron expression", "0 5 29 2 *")],
        lambda mq, _: mq.update_schedule("nightly", cron="0 3 29 2 *", body="night", subject="theirs"),
        {"schedule nightly": "0 5 29 2 * theirs"}, "its message has changed",
    ),
    "save a recreated schedule": Case(
        SCHEDULE, ["Edit", ("Cron expression", "0 5 29 2 *")], recreate_schedule, {}, refuses="deleted or renamed"
    ),
    "delete a recreated schedule": Case(
        SCHEDULE, ["Delete", typed("nightly")], recreate_schedule, {}, refuses="deleted or renamed"
    ),
    "override a limit": Case(
        "#/limits", ["Override api", ("Concurrency", "2")], lambda mq, _: mq.set_limit("api", rate=9), {"limit api": (2, 9)}
    ),
    "reset a limit": Case(
        "#/limits", ["Reset api"], lambda mq, _: mq.set_limit("other", concurrency=1), {"limit api": GONE}
    ),
    "revoke a key": Case(
        "#/keys", ["Revoke"], lambda mq, _: mq.create_key(id="2" * 32, name="second", permissions=["send"]), {"key first": True},
        before=lambda mq: mq.create_key(id="1" * 32, name="first", permissions=["send"]),
    ),
}  # fmt: skip


def open_dialog(tab, steps):
    for step in steps:
        if isinstance(step, re.Pattern):
            expect(tab.page.get_by_role("dialog")).to_contain_text(step)
        elif isinstance(step, str):
            tab.click(step)
        elif step[1] is True:
            tab.page.get_by_label(step[0], exact=True).check()
        else:
            tab.fill(*step)
    expect(tab.page.get_by_role("dialog")).to_be_visible()


@pytest.mark.parametrize("case", CASES.values(), ids=[*CASES])
def test_an_action_touches_only_what_its_dialog_showed(guarded, mq, case):
    slow = arrange(mq)
    address = case.address.format(case.before(mq))
    guarded.fill("Token", ADMINISTRATOR)
    guarded.click("Sign in")
    guarded.see("Administrator")
    guarded.go(address)
    open_dialog(guarded, case.steps)
    dialog = guarded.page.get_by_role("dialog")
    confirm = dialog.locator("footer button").last

    case.meanwhile(mq, slow)
    before = snapshot(mq)
    confirm.click()
    if reason := case.asks_again or case.refuses:
        expect(dialog.locator(".bad")).to_contain_text(reason)
        assert changes(before, snapshot(mq)) == {}
    if case.asks_again:
        # An empty subscription needs no typed name, but one with messages does.
        for box in dialog.get_by_label("Type mail to confirm").all():
            box.fill("mail")
        confirm.click()
    if not case.refuses:
        expect(dialog).to_have_count(0)
    assert changes(before, snapshot(mq)) == case.touched


def test_a_child_that_is_ticked_with_its_parent_is_retried_once(chromium):
    app, runs = mqlite.App(retries=0), Counter()

    @app.task
    def child(number: int) -> None:
        runs[number] += 1
        raise OSError

    @app.task
    def parent() -> None:
        mqlite.current_task().gather("children", [child.job(1), child.job(2)])

    def run_all():
        testing.later(app, "1s")
        # Playwright's event loop runs in this thread.
        patience.start(lambda: testing.work(app)).result(patience.PATIENCE_S)

    def respond_after_work(route):
        response = route.fetch()
        run_all()
        route.fulfill(response=response)

    with (
        testing.open_app(app),
        app.mq.serving(tokens="off") as url,
        Tab.opened(chromium, url) as tab,
    ):
        parent.enqueue()
        run_all()
        tab.page.route("**/*AdminService/BulkStep", respond_after_work)
        tab.go("#/jobs?state=failed")
        tab.page.get_by_label("Choose all").check()
        tab.click("Retry 3 jobs")
        tab.answer("Retry 3 jobs")
        tab.see("3 retried")
    assert runs == {1: 2, 2: 2}
