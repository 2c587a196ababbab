"""Properties, workflows with children, and the agreement of listings, dry runs and actions."""

import json
import random

import pytest

import mqlite
from mqlite import InvalidArgument, job, testing
from mqlite.engine.activity import bulk_actions
from mqlite.engine.jobs import job_arguments
from mqlite.requests.resumable import Gather
from mqlite.stores.copied_tables import tables_to_copy
from mqlite.types.jobs import JOB_STATES

A, B = {"tenant": "a"}, {"tenant": "b"}


@pytest.fixture
def mq(mq):
    mq.create_queue("q", retain_completed="1h")
    mq.create_queue("other")
    return mq


def ids(jobs):
    return sorted(each.id for each in jobs)


def gather(mq, message, children, name="parts"):
    lease = {"seq_number": message.seq_number, "lock_token": message.lock_token}
    mq.do(Gather(queue=message.queue, **lease, name=name, jobs=children))


def totals(method, **options):
    steps = []
    method(**options, progress=steps.append)
    return steps[-1]


def test_properties_last_as_long_as_the_job(mq, world):
    many = {**A, "long": "é'%\"" * 2000}
    mq.enqueue("q", id="done", properties={**many, "traceparent": "t"})
    mq.enqueue("q", id="hidden", properties=A, keep_arguments=False)
    mq.enqueue("q", id="moved", properties=A)
    assert ids(mq.list_jobs(properties={"traceparent": "t"})) == ["done"]
    *done, moved = mq.receive("q", max_messages=3)
    mq.complete_batch("q", done)
    moved.reject()
    mq.redrive("q", target="other")
    for properties in (A, B):
        mq.enqueue(
            "q",
            id="merged" + properties["tenant"],
            unique="k",
            debounce="1h",
            properties=properties,
        )
    assert {each.id: each.properties for each in mq.list_jobs(properties=A)} == {
        "done": many,
        "hidden": {},
        "moved": A,
    }
    assert ids(mq.find_jobs(properties=many).jobs) == ["done"]
    assert ids(mq.list_jobs(properties=B)) == ["mergeda"]
    assert mq.get_job("done").properties == many
    assert "trace headers" in mq.find_jobs(properties={"traceparent": "t"}).warning
    world.later(2 * 86_400_000)
    assert world.rows("SELECT count(*) FROM mqlite_job_properties") == [(2,)]


def test_jobs_whose_properties_were_not_kept_are_reported(mq, world):
    mq.enqueue_batch([job("q", id=each, properties=A) for each in ("done", "waiting")])
    mq.enqueue("q", id="another", properties=B)
    mq.receive("q")[0].complete()
    # This is how migration 38 leaves a job that 0.3 has completed.
    world.change(
        "UPDATE mqlite_job_properties SET digest = 'unknown', properties = '' WHERE job_id = 'done'"
    )
    assert mq.find_jobs("other", properties=A).warning == ""
    with pytest.warns(UserWarning, match="0.3 or earlier"):
        assert ids(mq.list_jobs(properties=A)) == ["waiting"]
    with pytest.warns(UserWarning, match="0.3 or earlier"):
        assert mq.delete_matching(properties=A, jobs_only=True) == 1
    with pytest.warns(UserWarning, match="need a job's message"):
        assert mq.delete_matching(group_id="g", jobs_only=True) == 0
    assert mq.delete_matching(job="done") == 1
    assert ids(mq.find_jobs(job="another").jobs) == ids(mq.list_jobs()) == ["another"]


def test_deleting_a_tenant_leaves_none_of_its_data(mq, world):
    tenant = {"tenant": "secret"}
    mq.enqueue("q", "secret", properties=tenant)
    gather(
        mq,
        mq.receive("q")[0],
        [job("q", "secret" * size, id=str(size)) for size in (1, 2, 3, 400)],
        "secret",
    )
    mq.enqueue("q", "secret", properties=tenant, after="1")
    failed, retried, _running, large = mq.receive("q", max_messages=4)
    failed.reject("secret")
    retried.abandon(error="secret")
    large.complete(result="secret")
    assert mq.receive("q")[0].properties.items() > tenant.items()
    other = mq.enqueue("q", properties=B)
    for dry_run in (True, False):
        assert mq.delete_matching(properties=tenant, jobs_only=True, dry_run=dry_run) == 6
    assert mq.list_jobs() == [other]
    assert [each.job_counts for each in mq.task_stats()] == [{"queued": 1}]
    assert mq.get_job("3").state == "canceled"
    for table in tables_to_copy():
        assert "secret" not in repr(world.rows(f"SELECT * FROM {table.name}")), table.name


@pytest.mark.parametrize("action", ["cancel", "delete"])
def test_a_workflow_has_its_children_and_spares_a_shared_one(mq, action):
    mq.enqueue("other", id="adopted")
    mq.enqueue_batch([job("q", id="a"), job("q", id="b")])
    a, b = mq.receive("q", max_messages=2)
    gather(mq, a, [job("q", id="child"), job("other", id="shared"), job("other", id="adopted")])
    gather(mq, b, [job("other", id="shared")])
    gather(mq, mq.receive("q")[0], [job("q", id="grandchild")])
    parents = {each.id: each.parent_id for each in mq.list_jobs(workflow="a")}
    assert parents == {"a": "", "child": "a", "shared": "a", "grandchild": "child"}
    for dry_run in (True, False):
        done = totals(getattr(mq, f"{action}_matching"), workflow="a", dry_run=dry_run)
        assert (done.count, done.spared) == (3, ("shared",))
    assert ids(each for each in mq.list_jobs() if not each.finished) == ["adopted", "b", "shared"]


@pytest.mark.parametrize(
    ("options", "problem"), [({"arguments": "x"}, "too loose"), ({"job": ""}, "empty")]
)
def test_a_loose_selection_is_refused(options, problem):
    with testing.open_memory() as mq, pytest.raises(InvalidArgument, match=problem):
        mq.delete_matching(jobs_only=True, **options)


def fill(mq, rng):
    """Random workflows, gathers and limits, with jobs in every state."""
    made = []

    def new(**options):
        made.append(f"j{len(made)}")
        limit = mqlite.limit("k", concurrency=2) if rng.random() < 0.25 else None
        fields = {"subject": rng.choice("st"), "properties": rng.choice([A, A, B]), "limit": limit}
        return job(rng.choice(["q", "other"]), id=made[-1], **fields, **options)

    for round_ in range(5):
        for _ in range(4):
            after = rng.sample(made, min(len(made), rng.choice([0, 0, 1, 2])))
            mq.enqueue_batch([new(after=after, if_failed=bool(after) and rng.random() < 0.2)])
        for message in [*mq.receive("q", max_messages=2), *mq.receive("other", max_messages=2)]:
            match rng.randrange(8):
                case 0 | 1:
                    message.complete()
                case 2 | 3:
                    message.reject()
                case 4:
                    message.abandon("1h", error="later")
                case 5 | 6:
                    shared = [job("q", id="shared", properties=A, delay="1h")] * (
                        rng.random() < 0.4
                    )
                    gather(mq, message, [new(), new(), *shared], f"parts{round_}")


def failed_descendants(mq, parent):
    if parent.finished or parent.state in ("running", "scheduled"):
        return set()
    children = [
        each for step in mq.list_steps(parent)[-1:] for each in mq.list_children(parent, step.name)
    ]
    failed = {each.id for each in children if each.state in ("failed", "scheduled") and each.error}
    return failed.union(*(failed_descendants(mq, each) for each in children))


def check_random_action(mq, seed):
    rng = random.Random(seed)
    fill(mq, rng)
    choices = {"queue": "q", "task": "s", "properties": A, "workflow": f"j{rng.randrange(6)}"}
    filters = dict(rng.sample([*choices.items()], rng.randrange(3)))
    states = rng.sample(JOB_STATES, rng.choice([4, 6, 9]))
    action = ["delete", "cancel", "delete", "retry"][seed % 4]
    before = {each.id: each.state for each in mq.list_jobs()}
    listed = {
        each.id
        for each in mq.find_jobs(**filters).jobs
        if each.state in states
        and (action != "cancel" or not each.finished)
        and (action != "retry" or (each.state in ("failed", "scheduled") and each.error))
    }
    options = {**filters, "state": states, "jobs_only": True, "restore": seed % 8 == 3}
    if options["restore"]:
        for each in mq.find_jobs(**filters).jobs:
            listed |= failed_descendants(mq, each) if each.state in states else set()
    method = getattr(mq, f"{action}_matching")
    dry, real = totals(method, **options, dry_run=True), totals(method, **options)
    affected = listed - {*dry.spared, *dry.orphaned}
    assert (dry.count, real.count, {*real.spared}) == (
        len(affected),
        len(affected),
        {*dry.spared},
    ), seed
    after = {each.id: each.state for each in mq.list_jobs()}
    assert before.keys() - after.keys() == (affected if action == "delete" else set()), seed
    assert all(after.get(id_) != before[id_] for id_ in affected), seed


@pytest.mark.parametrize("seed", [0, 1])
def test_an_action_affects_what_was_listed_and_counted(mq, monkeypatch, seed):
    monkeypatch.setattr(bulk_actions, "PAGE_SIZE", 2)
    check_random_action(mq, seed)


@pytest.mark.slow
def test_that_holds_for_many_workflows(monkeypatch):
    for seed in range(120):
        monkeypatch.setattr(bulk_actions, "PAGE_SIZE", [1, 3, 500][seed % 3])
        with testing.open_memory() as mq:
            mq.create_queue("q")
            mq.create_queue("other")
            check_random_action(mq, seed)
            assert mq.examine() == [], seed


@pytest.mark.costly
def test_the_database_rules_out_no_match_in_arguments(mq, monkeypatch):
    monkeypatch.setattr(job_arguments, "JOBS_PER_RANGE", 15)
    rng = random.Random(1)
    texts = ["".join(rng.choices('aBis7%_\\"\0ßÉéİЖ中ﬁ\u212a', k=6)) for _ in range(40)]
    mq.enqueue_batch(
        job("q", rng.choice([text, json.dumps(text), text + " " * 2000])) for text in texts
    )
    mq.complete_batch("q", mq.receive("q", max_messages=20))
    jobs = mq.list_jobs()
    for text in texts[::2]:
        sought = rng.choice([str.upper, str.casefold])(text[1:4]).replace("\0", "a")
        pages = [mq.find_jobs(arguments=sought, limit=3)]
        while before_seq := pages[-1].next_before_seq:
            pages.append(mq.find_jobs(arguments=sought, limit=3, before_seq=before_seq))
        expected = [each for each in jobs if job_arguments.arguments_contain(each, sought)]
        assert [each for page in pages for each in page.jobs] == expected, sought


def test_an_action_on_deferred_reports_the_blocked_and_limited_jobs_that_it_leaves(mq):
    mq.send("q", "deferred", properties=A)
    mq.receive("q")[0].defer()
    limit = mqlite.limit("key", concurrency=1)
    first, *_ = [mq.enqueue("q", "x", limit=limit, properties=each) for each in (A, A, A, B)]
    mq.enqueue("q", "blocked", after=[first], properties=A)
    with pytest.warns(UserWarning, match="and 3 of those match.*--state blocked --state limited"):
        assert mq.cancel_matching(queue="q", state="deferred", properties=A) == 1
    with pytest.warns(UserWarning, match="and 1 of those match"):
        mq.delete_matching(state="deferred", expr='body_text == "blocked"', dry_run=True)
    with pytest.warns(UserWarning, match="leaves out limited jobs, and 3 of"):
        assert mq.update_matching(priority=0, state=["deferred", "blocked"]) == 1
    # Any further warning would fail the test.
    assert mq.cancel_matching(queue="other", state="deferred") == 0
    assert mq.cancel_matching(state="deferred", jobs_only=True) == 0
    assert mq.cancel_matching(state=["deferred", "blocked", "limited"]) == 4
