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
from console.conftest import ADMINISTRATOR, on_both_stores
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
        found[f"queue {queue.name}"] = "paused" if queue.paused else "exists"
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
    """How to open the dialog: a button to click, a (label, text) to fill in, a pattern to wait for,
    or a function of the tab and the site."""
    meanwhile: Callable
    touched: dict
    """What the action changes in the end."""
    asks_again: str = ""
    """The reason that the dialog gives for not acting at the first confirmation."""
    refuses: str = ""
    says: str = ""
    """A text that the page shows after the action."""
    before: Callable = field(default=lambda mq: None)
    """Adds to the site. Its result replaces any braces in the address."""


def shows(text):
    return re.compile(re.escape(text))


def tick(*names):
    return [(f"Choose {name}", True) for name in names]


def typed(name):
    return (f"Type {name} to confirm", name)


def refreshed(change):
    """A step that changes the site after the ticks, and waits until the page shows that."""

    def step(tab, mq):
        change(mq)
        # A row may look the same after its change, so a new row shows that the refresh has arrived.
        queue = "orders" if "orders" in tab.page.url else "work"
        mq.enqueue(queue, subject="mark", priority=99)
        mq.receive(queue)[0].reject("mark")
        tab.renew()
        expect(tab.page.locator("tbody")).to_contain_text("mark")

    return step


def searched(text, other):
    def step(tab, mq):
        tab.page.get_by_role("searchbox").fill(text)
        hidden(other)(tab, mq)

    return step


def hidden(name):
    return lambda tab, _: expect(tab.page.get_by_label(f"Choose {name}", exact=True)).to_have_count(
        0
    )


def resume_all_queues(tab, mq):
    total = len(mq.list_queues())
    expect(tab.page.locator("tbody input:checked")).to_have_count(100)
    tab.click(f"Resume {total}")


def hints_at_one_change(tab, _):
    tab.see("1 row ticked in an earlier state")


def nothing(mq, _):
    pass


def run_f1(mq):
    mq.retry_job("f1")
    mq.update_job("f1", priority=9)
    return mq.receive("work")[0]


def fail_f1_again(mq):
    run_f1(mq).reject("still broken")


def fail_dead1_again(mq):
    mq.redrive("orders", [2])
    mq.receive("orders")[0].reject("again")


def rerun(mq, *outcomes, id_="f1"):
    """Reruns a job, then that rerun, and so on. Each outcome is the name of a settlement."""
    for number, outcome in enumerate(outcomes, 1):
        id_ = mq.rerun_job(id_, id=f"r{number}").id
        mq.update_job(id_, priority=9)
        getattr(mq.receive("work")[0], outcome)()


def fail_step_and_its_rerun(mq):
    mq.enqueue("work", id="step", after=["q1"], priority=9)
    mq.receive("work")[0].complete()
    mq.maintain()
    mq.receive("work")[0].reject()
    rerun(mq, "reject", id_="step")


def fail_sibling_reruns(mq):
    for id_ in "r1", "r2":
        mq.update_job(mq.rerun_job("f1", id=id_).id, priority=9)
        mq.receive("work")[0].reject()


def pause_two(mq):
    for name in "orders", "work":
        mq.pause_queue(name)


def create_many_queues(mq):
    for number in range(100):
        mq.create_queue(f"a{number}")
        mq.pause_queue(f"a{number}")
    pause_two(mq)


def add_plain_dead_letter(mq, outcome="complete"):
    mq.send("work", "plain", priority=9)
    mq.receive("work")[0].reject()
    rerun(mq, outcome)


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
WORK = "#/queues/work"
CHANGED = "that had changed meanwhile"
RERUN = "1 job that a rerun has made unnecessary"
SCHEDULE = "#/schedules/orders/nightly"
DELETE_QUEUED = ["Delete matching", shows("2 jobs will be deleted"), typed("delete")]
ARRIVED = "messages have arrived"
DELETED = "was deleted meanwhile"
MESSAGES = {f"orders/{name}": GONE for name in ("slow", "dead1", "dead2", "waiting")}

CASES = {
    # Actions on all that match
    "delete matching, more arrive": Case(QUEUED, DELETE_QUEUED, enqueue("q3"), {"job q1": GONE, "job q2": GONE}),
    "delete matching, one leaves and one arrives": Case(
        QUEUED, DELETE_QUEUED, replace_q1, {"job q2": GONE}, says="1 of 2 deleted"
    ),
    "delete matching, an older one begins to match": Case(
        QUEUED, DELETE_QUEUED, lambda mq, _: mq.retry_job("f1"), {"job q1": GONE, "job q2": GONE}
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
        {"orders/waiting": GONE},
    ),
    "cancel matching": Case(
        QUEUED, ["Cancel matching", shows("2 jobs will be canceled")], enqueue("q3"),
        dict.fromkeys(["job q1", "job q2"], "canceled"),
    ),
    "retry matching": Case(
        FAILED, ["Retry matching", shows("2 jobs will be retried")], fail_another_job,
        dict.fromkeys(["job f1", "job f2"], "queued"),
    ),
    "prioritize matching": Case(
        QUEUED, ["Prioritize matching", shows("2 jobs will get"), ("Priority (higher runs first)", "5")],
        enqueue("q3"), {f"priority q{n}": 5 for n in (1, 2)},
    ),
    "delete a failure group": Case(
        "#/failures?queue=work", ["still broken", "Delete all", shows("2 jobs will be"), typed("delete")],
        fail_another_job, dict.fromkeys(["job f1", "job f2"], GONE),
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
    "purge all, one has failed again": Case(
        DEAD, ["Purge all", "Continue", shows("2 dead letters"), typed("orders")],
        lambda mq, _: fail_dead1_again(mq), {"orders/dead2": GONE}, says=f"1 message {CHANGED}",
    ),
    "redrive all, one has failed again": Case(
        DEAD, ["Redrive all", "Continue", shows("2 dead letters")],
        lambda mq, _: fail_dead1_again(mq), {"orders/dead2": "active"}, says=f"1 message {CHANGED}",
    ),
    "redrive all, one is a job that was rerun": Case(
        f"{WORK}?state=dead_lettered", ["Redrive all", "Continue", shows("2 dead letters")],
        lambda mq, _: rerun(mq, "complete"), {"job f1": "queued", "job f2": "queued"},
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
    "cancel a ticked job whose id is another job's": Case(
        "#/jobs", [*tick("q1"), "Cancel 1 job"],
        lambda mq, _: (mq.delete_matching(job="q1"), enqueue("q1")(mq, _)), {}, says="deleted or replaced",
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
    # Ticks that outlast a refresh
    "delete ticked jobs, one is shown as running": Case(
        "#/jobs", [*tick("f1", "f2"), refreshed(run_f1), "Delete 2 jobs"], nothing, {"job f2": GONE}, says=CHANGED
    ),
    "delete ticked jobs, one is shown with a new failure": Case(
        FAILED, [*tick("f1"), refreshed(fail_f1_again), hints_at_one_change, *tick("all"), "Delete 3 jobs"],
        lambda mq, _: mq.delete_matching(task="mark"), {"job f2": GONE}, says=CHANGED,
    ),
    "delete a job that was ticked again after it changed": Case(
        FAILED,
        [*tick("f1"), refreshed(fail_f1_again), lambda tab, _: tab.page.get_by_label("Choose f1").uncheck(), *tick("f1"), "Delete 1 job"],
        nothing, {"job f1": GONE, "priority f1": GONE},
    ),
    "retry ticked jobs, one is shown with a new failure": Case(
        FAILED, [*tick("f1", "f2"), refreshed(fail_f1_again), "Retry 2 jobs"], nothing, {"job f2": "queued"}, says=CHANGED
    ),
    "retry ticked jobs, one is shown as another job": Case(
        FAILED, [*tick("f1", "f2"), refreshed(lambda mq: reuse_f1(mq, None)), "Retry 2 jobs"], nothing, {"job f2": "queued"}
    ),
    "cancel a ticked job that is shown as running": Case(
        "#/jobs", [*tick("f1"), refreshed(run_f1), "Cancel 1 job"], nothing, {"job f1": "canceled", "priority f1": GONE}
    ),
    "retry ticked dead letters, one is shown as running": Case(
        WORK, [*tick(5, 6), refreshed(run_f1), "Retry 2"], nothing, {"job f2": "queued"}, says=CHANGED
    ),
    "retry ticked dead letters, one has failed again": Case(
        WORK, [*tick(5, 6), "Retry 2"], lambda mq, _: fail_f1_again(mq), {"job f2": "queued"}, says=CHANGED
    ),
    "retry a ticked dead letter whose id is another job's": Case(WORK, [*tick(5), "Retry"], reuse_f1, {}, says=CHANGED),
    "purge ticked, a job is shown with a new failure": Case(
        WORK, [*tick(5), refreshed(fail_f1_again), "Purge"], nothing, {}, says=CHANGED
    ),
    "purge ticked, one is shown with a new failure": Case(
        DEAD, [*tick(2, 3), refreshed(fail_dead1_again), hints_at_one_change, "Purge 2"], nothing, {"orders/dead2": GONE}, says=CHANGED
    ),
    "redrive ticked, one has failed again": Case(
        DEAD, [*tick(2, 3), "Redrive 2"], lambda mq, _: fail_dead1_again(mq), {"orders/dead2": "active"}, says=CHANGED
    ),
    # Ticked rows that the page hides
    "resume ticked queues, the search hides one": Case(
        "#/queues", [*tick("orders", "work"), searched("work", "orders"), "Resume 1"], nothing,
        {"queue work": "exists"}, before=pause_two,
    ),
    "resume all queues, some are not shown yet": Case(
        "#/queues", [*tick("all"), resume_all_queues], nothing,
        {f"queue {name}": "exists" for name in (*(f"a{number}" for number in range(100)), "orders", "work")}, before=create_many_queues,
    ),
    "resume ticked queues, the order moves one behind Show more": Case(
        "#/queues", [*tick("a0"), lambda tab, _: tab.go("#/queues?sort=-queue"), hidden("a0"), *tick("work"), "Resume 2"], nothing,
        {"queue a0": "exists", "queue work": "exists"}, before=create_many_queues,
    ),
    "pause a ticked queue that was resumed": Case(
        "#/queues", [*tick("work"), "Pause 1"], lambda mq, _: mq.resume_queue("work"), {"queue work": "paused"}, before=pause_two
    ),
    "delete ticked jobs, a filter hides one": Case(
        "#/jobs", [*tick("f1", "q1"), lambda tab, _: tab.go(FAILED), hidden("q1"), "Delete 1 job"], nothing, {"job f1": GONE}
    ),
    "cancel ticked messages, paging hides one": Case(
        WORK, [*tick(7, 8), lambda tab, _: tab.go(f"{WORK}?from=7"), hidden(8), "Cancel"], nothing, {"job q1": "canceled"}
    ),
    # Ticked jobs with reruns
    "retry ticked jobs, a rerun has completed": Case(
        FAILED, [*tick("all"), "Retry 2 jobs"], nothing, {"job f2": "queued"}, says=RERUN,
        before=lambda mq: rerun(mq, "complete"),
    ),
    "retry ticked jobs, a rerun is queued by now": Case(
        FAILED, [*tick("all"), "Retry 2 jobs"], lambda mq, _: mq.rerun_job("f1"), {"job f2": "queued"}, says=RERUN
    ),
    "retry a ticked job whose rerun has failed": Case(
        FAILED, [*tick("f1"), "Retry 1 job"], lambda mq, _: rerun(mq, "reject"), {"job f1": "queued"}
    ),
    "retry a ticked job whose rerun was canceled": Case(
        FAILED, [*tick("f1"), "Retry 1 job"], lambda mq, _: mq.cancel_job(mq.rerun_job("f1").id), {"job f1": "queued"}
    ),
    "retry a ticked job whose rerun's rerun has completed": Case(
        FAILED, [*tick("f1"), "Retry 1 job"], lambda mq, _: rerun(mq, "reject", "complete"), {}, says=RERUN
    ),
    "retry a ticked job and its failed rerun": Case(
        FAILED, [*tick("f1", "r1"), "Retry 2 jobs"], nothing, {"job r1": "queued"}, says=RERUN,
        before=lambda mq: rerun(mq, "reject"),
    ),
    "retry a ticked job and its rerun, which has failed again": Case(
        FAILED, [*tick("f1", "r1"), "Retry 2 jobs"],
        lambda mq, _: (mq.retry_job("r1"), mq.receive("work")[0].reject()), {}, says=RERUN,
        before=lambda mq: rerun(mq, "reject"),
    ),
    "retry both ends of a chain of failed reruns": Case(
        FAILED, [*tick("f1", "r2"), "Retry 2 jobs"], nothing, {"job r2": "queued"}, says=RERUN,
        before=lambda mq: rerun(mq, "reject", "reject"),
    ),
    "retry two ticked reruns of one job": Case(
        FAILED, [*tick("r1", "r2"), "Retry 2 jobs"], nothing, {"job r2": "queued"}, says=RERUN, before=fail_sibling_reruns
    ),
    "retry a ticked job and the earlier of its reruns": Case(
        FAILED, [*tick("f1", "r1"), "Retry 2 jobs"], nothing, {"job r1": "queued"}, says=RERUN, before=fail_sibling_reruns
    ),
    "retry a ticked rerun whose original was retried": Case(
        FAILED, [*tick("r1"), "Retry 1 job"], lambda mq, _: mq.retry_job("f1"), {}, says=RERUN,
        before=lambda mq: rerun(mq, "reject"),
    ),
    "retry a ticked step and its failed rerun": Case(
        FAILED, [*tick("step", "r1"), "Retry 2 jobs"], nothing, {"job r1": "queued"}, says=RERUN, before=fail_step_and_its_rerun
    ),
    "retry ticked dead letters, one is a failed rerun": Case(
        f"{WORK}?state=dead_lettered", [*tick("all"), "Retry 3"], nothing, {"job f2": "queued", "job r1": "queued"}, says=RERUN,
        before=lambda mq: rerun(mq, "reject"),
    ),
    "redrive ticked, one is a failed rerun": Case(
        f"{WORK}?state=dead_lettered", [*tick("all"), "Redrive 4"], nothing,
        {"job f2": "queued", "job r1": "queued", "work/plain": "active"}, says=RERUN,
        before=lambda mq: add_plain_dead_letter(mq, "reject"),
    ),
    "retry a ticked step whose rerun has failed": Case(
        FAILED, [*tick("step"), "Retry 1 job"], nothing, {"job step": "queued"}, before=fail_step_and_its_rerun
    ),
    "retry ticked dead letters, one was rerun": Case(
        WORK, [*tick(5, 6), "Retry 2"], lambda mq, _: rerun(mq, "complete"), {"job f2": "queued"}, says=RERUN
    ),
    "redrive ticked, one is a job that was rerun": Case(
        f"{WORK}?state=dead_lettered", [*tick("all"), "Redrive 3"], nothing,
        {"job f2": "queued", "work/plain": "active"}, says=RERUN, before=add_plain_dead_letter,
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
        lambda mq, _: (mq.delete_topic("news", discard_messages=True), mq.create_topic("news")), {}, refuses=DELETED,
    ),
    "subscribe to a deleted topic": Case(
        "#/topics/news", ["Subscribe", ("Name", "new")], lambda mq, _: mq.delete_topic("news", discard_messages=True), {}, refuses=DELETED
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
        "#/topics/news", ["Retain", ("Keep messages for", "2d")], lambda mq, _: mq.delete_topic("news", discard_messages=True), {}, refuses=DELETED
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


def open_dialog(tab, mq, steps):
    for step in steps:
        if isinstance(step, re.Pattern):
            expect(tab.page.get_by_role("dialog")).to_contain_text(step)
        elif isinstance(step, str):
            tab.click(step)
        elif callable(step):
            step(tab, mq)
        elif step[1] is True:
            tab.page.get_by_label(step[0], exact=True).check()
        else:
            tab.fill(*step)
    expect(tab.page.get_by_role("dialog")).to_be_visible()


@pytest.mark.parametrize("case", CASES.values(), ids=[*CASES])
@on_both_stores
def test_an_action_touches_only_what_its_dialog_showed(guarded, mq, case):
    slow = arrange(mq)
    address = case.address.format(case.before(mq))
    guarded.fill("Token", ADMINISTRATOR)
    guarded.click("Sign in")
    guarded.see("Administrator")
    guarded.go(address)
    open_dialog(guarded, mq, case.steps)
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
    if case.says:
        guarded.see(case.says)
    assert changes(before, snapshot(mq)) == case.touched


@on_both_stores
def test_a_page_of_ticked_jobs_that_have_not_changed_is_retried_after_refreshes(tab, mq):
    mq.create_queue("work")
    for number in range(50):
        mq.enqueue("work", id=f"job{number}")
    for address, button in (FAILED, "Retry 50 jobs"), (WORK, "Retry 50"):
        fail_all(mq, "work")
        tab.go(address)
        tab.page.reload()
        tab.page.get_by_label("Choose all").check()
        with tab.page.expect_response(re.compile("FindJobs|Peek")):
            tab.renew()
        tab.click(button)
        tab.answer(button)
        tab.see("50 retried")
        assert [job.state for job in mq.list_jobs()] == ["queued"] * 50
        expect(tab.page.locator("#toasts .warn")).to_have_count(0)


@pytest.mark.parametrize(
    ("address", "button"), [("#/jobs", "Retry 3 jobs"), ("#/queues/default", "Retry 3")]
)
@pytest.mark.parametrize("is_rerun", [False, True])
def test_a_child_that_is_ticked_with_its_parent_runs_once_more(chromium, address, button, is_rerun):
    app, runs = mqlite.App(retries=0), Counter()

    @app.task
    def child(number: int) -> None:
        runs[number] += 1
        if not is_rerun or runs[number] == 1:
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
        job = parent.enqueue()
        run_all()
        if is_rerun:
            app.mq.rerun_job(job.id)
            run_all()
        tab.page.route("**/*AdminService/BulkStep", respond_after_work)
        tab.go(address)
        tab.page.get_by_label("Choose all").check()
        tab.click(button)
        tab.answer(button)
        tab.see("0 of 3 retried" if is_rerun else "3 retried")
        expect(tab.page.locator("#toasts .warn")).to_have_count(int(is_rerun))
    assert runs == {1: 2, 2: 2}


@pytest.mark.filterwarnings("ignore:.*(an id of its own|a rerun has taken over)")
@pytest.mark.parametrize("rerun_id", ["parent", "parent-1"])
def test_ticking_a_family_and_a_failed_rerun_retries_what_retry_matching_does(chromium, rerun_id):
    def retried_by(act):
        app = mqlite.App(retries=0)

        @app.task
        def child() -> None:
            raise OSError

        @app.task
        def parent() -> None:
            prefix = mqlite.current_task().id
            jobs = [child.using(id=f"{prefix}-{number}").job() for number in (1, 2)]
            mqlite.current_task().gather("children", jobs)

        with testing.open_app(app):
            parent.using(id="parent").enqueue()
            patience.start(lambda: testing.work(app)).result(patience.PATIENCE_S)
            app.mq.rerun_job(rerun_id, id="rerun")
            patience.start(lambda: testing.work(app)).result(patience.PATIENCE_S)
            assert {job.state for job in app.mq.list_jobs()} == {"failed"}
            act(app.mq)
            return {job.id for job in app.mq.list_jobs() if job.state != "failed"}

    def retry_ticked(mq):
        with mq.serving(tokens="off") as url, Tab.opened(chromium, url) as tab:
            button = f"Retry {len(mq.list_jobs())} jobs"
            tab.go("#/jobs")
            tab.page.get_by_label("Choose all").check()
            tab.click(button)
            tab.answer(button)
            tab.see("a rerun has made unnecessary")

    expected = retried_by(lambda mq: mq.retry_matching(queue="default", restore=True))
    assert "rerun" in expected
    assert retried_by(retry_ticked) == expected


@pytest.mark.parametrize(
    ("verb", "method"), [("Retry", "BulkStep"), ("Delete", "BulkStep"), ("Cancel", "CancelJob")]
)
def test_a_stopped_action_does_not_report_the_rest_as_changed(tab, mq, verb, method):
    mq.create_queue("work")
    for _ in range(3):
        mq.enqueue("work")
    if verb != "Cancel":
        fail_all(mq, "work")

    def stop(route):
        tab.answer("Stop")
        expect(tab.page.locator("dialog")).to_have_count(0)
        route.continue_()

    tab.go("#/jobs")
    tab.page.get_by_label("Choose all").check()
    tab.click(f"{verb} 3 jobs")
    tab.page.route(f"**/*Service/{method}", stop, times=1)
    tab.answer(f"{verb} 3 jobs")
    tab.see("Stopped after 1 of 3")
    assert tab.page.locator("#toasts .warn").count() == 0


@pytest.mark.parametrize(
    ("verb", "done", "expected"),
    [
        ("Purge", "purged", {"Peek": 1, "Purge": 1}),
        ("Retry", "retried", {"GetJob": 50, "BulkStep": 100}),
    ],
)
def test_the_requests_for_a_page_of_ticked_dead_letters(tab, mq, verb, done, expected):
    mq.create_queue("work")
    for _ in range(50):
        mq.enqueue("work")
    fail_all(mq, "work")
    sent, expected = Counter(), Counter(expected)
    if verb == "Retry":
        # The clock can tick between a job's end and its dead letter, which must then be read.
        letters = mq.peek("work", state="dead_lettered", max_messages=50)
        assert len(letters) == 50
        expected["Peek"] = sum(
            each.dead_lettered_at_ms != mq.get_job(each.job_id).finished_at_ms for each in letters
        )

    def note(request):
        method = request.url.rpartition("/")[2]
        # The page's own refreshes also peek, but they read the bodies.
        is_check = method == "Peek" and request.post_data_json.get("body_bytes") == 1
        if is_check or method in ("GetJob", "BulkStep", "Purge"):
            sent[method] += 1

    tab.go(WORK)
    tab.page.get_by_label("Choose all").check()
    tab.click(f"{verb} 50")
    tab.page.on("request", note)
    tab.answer(f"{verb} 50")
    tab.see(f"50 {done}")
    assert sent == expected
