"""An operator sees what a rerun would do, and chooses what it keeps."""

import asyncio
import re
import warnings
from contextlib import suppress
from pathlib import Path

import pytest
from pydantic import SecretStr

import mqlite
from mqlite import InvalidArgument, current_task, testing
from tasks import test_reruns
from tasks.test_reruns import finished

calls, step = test_reruns.calls, test_reruns.step
LONG = "x" * 5000


def refused(job, text, *args, **options):
    """Checks that the preview and the rerun raise the same error."""
    errors = []
    for method in (job.preview_rerun, job.rerun):
        with pytest.raises(InvalidArgument, match=text) as raised:
            method(*args, **options)
        errors.append(str(raised.value))
    assert errors[0] == errors[1]


def resume(job, **options):
    with pytest.warns(UserWarning, match="new idempotency key"):
        return job.rerun(resume=True, **options)


def test_a_step_that_a_deploy_has_added_is_shown_and_can_be_kept(app, step, calls):
    names = ["draft", "summary"]

    @app.task
    def document():
        for name in names:
            step(name)
        return current_task().wait_signal("approved")

    job = document.enqueue()
    testing.work(app)
    names.insert(0, "charge")
    job.signal("approved", "yes")
    job.result()
    plan = asyncio.run(job.apreview_rerun("summary"))
    assert plan == mqlite.RerunPlan(kept=["draft"], repeated=["summary", "approved", "charge"])
    assert job.preview_rerun(keep="charge").kept == ["charge"]
    refused(job, "no completed step 'chrage' to keep", keep=["chrage"])
    refused(job, "both from_step and in keep", "charge", keep=["charge"])
    refused(job, "has completed, and resume", resume=True)
    refused(job, "cannot be combined", "draft", resume=True)
    refused(job, "keep", keep=7)
    assert len(app.mq.list_jobs()) == 1
    calls.clear()
    assert job.rerun("summary", keep=["charge", "approved"]).result() == "yes"
    assert calls == ["summary"]


def test_a_failed_job_is_referred_to_retry(app, step):
    job = finished(app.task(lambda: step("ship", KeyError()), name="t", retries=0).enqueue())
    refused(job, "use retry", resume=True)
    refused(job, "use retry", "label")
    refused(job, "no completed step", keep="ship")
    assert job.preview_rerun("ship") == mqlite.RerunPlan(repeated=["ship"], unfinished=["ship"])


def test_a_job_resumes_inside_its_step(app, step, calls):
    def pages():
        task = current_task()
        for page in range(task.restore("page", 0), 3):
            calls.append(page)
            if page == 1 and task.id == "old":
                app.mq.cancel_job("old")
            task.checkpoint("page", page + 1)

    @app.task(strict_steps=True)
    def book():
        with suppress(OSError):
            step("card", OSError())
        step("invoice")
        current_task().step("pages", pages)
        return current_task().wait_signal("early")

    job = book.using(id="old").enqueue()
    job.signal("early", 7)
    testing.work(app)
    plan = job.preview_rerun(resume=True)
    assert (plan.kept, plan.repeated, plan.unfinished) == (["invoice"], ["pages"], ["pages"])
    refused(job, "use resume=True", "later")
    new = resume(job)
    assert (new.result(), calls) == (7, ["card", "invoice", 0, 1, 1, 2])
    assert [new.status().warning] == plan.warnings
    assert "already rerun as" in job.preview_rerun(resume=True).warnings[-1]


@pytest.mark.parametrize(("wait", "days_left"), [("sleep", 1), ("wait_signal", 3)])
def test_a_resumed_sleep_keeps_its_end_and_a_wait_begins_again(app, wait, days_left):
    job = app.task(
        lambda: getattr(current_task(), wait)("w", "3d"), name="t", retain="7d"
    ).enqueue()
    testing.work(app)
    job.cancel()
    testing.later(app, "2d")
    new = resume(job)
    testing.work(app)
    assert new.status().due_at_ms == app.mq.clock.now() + days_left * 86_400_000


def test_an_unfinished_gather_runs_again_whole_and_a_cleanup_is_reported(app, step, calls):
    child = app.task(lambda n: calls.append(n), name="child")

    @app.task
    def parent():
        current_task().gather("first", [child.job(0)])
        current_task().gather("second", [child.job(1), child.using(delay="1h").job(2)])

    app.enqueue_batch(
        [mqlite.chain(parent.using(id="p").job(), child.job("next"), on_cancel=child.job("undo"))]
    )
    testing.work(app)
    (job := parent.get_job("p")).cancel()
    for _ in ("before the cleanup", "after it"):
        plan = job.preview_rerun(resume=True)
        assert (plan.kept, plan.repeated) == (["first"], ["second"])
        assert "cleanup of job 'p' may have run" in plan.warnings[1]
        assert "stay canceled" in plan.warnings[2]
        testing.work(app)
    resume(job).result()
    assert calls == [0, 1, "undo", 1, 2]


@pytest.mark.parametrize("unique", [True, "{account}", lambda account, *_, **__: account])
@pytest.mark.parametrize("ending", ["completed", "failed"])
def test_the_unique_key_follows_the_arguments(app, unique, ending):
    @app.task(unique=unique, retries=0, keep_workflow=True)
    def refresh(account: int, /, text: str, token: SecretStr):
        assert ending == "completed"

    rest = LONG, SecretStr("token")
    job = finished(refresh.enqueue(7, *rest))
    holder = refresh.enqueue(7, *rest)
    kwargs = {"account": 8} | ({"token": "token"} if ending == "completed" else {})
    new = job.rerun(kwargs=kwargs)
    assert [refresh.enqueue(n, *rest).id for n in (7, 8)] == [holder.id, new.id]
    refused(job, "holds its unique key", kwargs=kwargs)


def test_a_key_that_the_declaration_did_not_give_stays_like_the_limit(app):
    limit = mqlite.limit("api", concurrency=1, share="{account}")
    task = app.task(lambda account: None, name="t", unique=True, limit=limit)
    job = finished(task.using(unique="nightly", properties={"tenant": "a"}).enqueue(7))
    of_key, of_limit = job.preview_rerun(kwargs={"account": 8}).warnings
    assert "limit 'api' and the share '7' and the properties 'tenant'" in of_limit
    with pytest.warns(UserWarning, match=of_key):
        new = job.rerun(kwargs={"account": 8})
    assert task.using(unique="nightly").enqueue(9).id == new.id


@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize(("id_", "result"), [("page-1", "fr"), ("{}-1", "de"), ("", "de")])
def test_children_with_ids_of_their_own_are_reported(app, depth, id_, result):
    page = app.task(lambda language: language, name="page")

    @app.task
    def document(language, depth):
        task = current_task()
        call = page.using(**{"id": id_.format(task.id)} if id_ else {}).job(language)
        return task.gather("parts", [document.job(language, depth - 1) if depth else call])[0]

    job = finished(document.enqueue("fr", depth))
    assert ("put task.id into" in str(job.preview_rerun().warnings)) == (result == "fr")
    assert job.preview_rerun(keep="parts").warnings == []
    with warnings.catch_warnings(action="ignore"):
        new = job.rerun(kwargs={"language": "de"})
    assert new.result() == result
    for text in ("has an id of its own", "did not run again"):
        assert (text in new.status().warning) == (result == "fr")


@pytest.mark.parametrize("strict", [False, True])
def test_a_rerun_that_needs_a_deleted_final_error_is_refused(app, step, strict):
    @app.task(strict_steps=strict, keep_arguments=False)
    def checkout():
        with suppress(OSError):
            step("reserve", OSError())
        step("reserve"), step("quote")
        try:
            step("card", OSError("4242"))
        except OSError:
            step("invoice")
        step("label")

    job = finished(checkout.enqueue())
    for name in ("quote", "card"):
        assert "card" in job.preview_rerun(name).repeated
        with pytest.warns(UserWarning, match="deleted the errors"):
            job.rerun(name)
    for name in ("invoice", "label"):
        refused(job, "step 'card' would run again", name)
        refused(job, "step 'card' would run again", keep=name)


def test_a_kept_workflow_has_its_whole_arguments_but_no_secrets(app):
    @app.task(keep_workflow=True)
    def answer(prompt: str, key: SecretStr) -> list:
        return [len(prompt), key.get_secret_value()]

    arguments = LONG, SecretStr("old secret")
    (job := answer.enqueue(*arguments)).cancel()
    for _ in ("the original", "its rerun"):
        refused(job, "needs 'key' in kwargs .* masked")
        job = job.rerun(kwargs={"key": "new"})
        assert job.result() == [5000, "new"]
    refused(finished(answer.using(keep_arguments=False).enqueue(*arguments)), "not kept")
    refused(finished(answer.using(keep_workflow=False).enqueue(*arguments)), "keep_workflow=True")


@pytest.mark.parametrize("is_async", [False, True])
def test_an_event_names_its_step(app, is_async):
    def speak(text):
        current_task().emit(text, id=f"first {text}")
        current_task().emit(text)

    def plain():
        speak("")
        current_task().step("a", speak, "a"), current_task().step("b", speak, "b")

    async def concurrent():
        speak("")
        await asyncio.gather(*(current_task().astep(n, asyncio.to_thread, speak, n) for n in "ab"))

    events = [*app.task(concurrent if is_async else plain).enqueue().events()]
    assert sorted((each.value, each.step) for each in events) == [(n, n) for n in ("", "", *"aabb")]


def test_the_manuals_recipe_rebuilds_the_text_of_two_steps_after_a_retry(app):
    def speak(text):
        for letter in text:
            current_task().emit({"text": letter})
        assert text.endswith(".")
        return text

    @app.task
    def advise():
        task = current_task()
        facts = task.step("facts", speak, "Rent is high.")
        return facts + task.step("advice", speak, "You could" if task.attempt == 1 else "Leave.")

    manual = (Path(__file__).parents[2] / "docs/live.md").read_text()
    exec(re.search(r"(?s)def text_of.*?(?=```)", manual)[0], recipe := {})
    job = advise.enqueue()
    assert recipe["text_of"](job.events()) == job.result() == "Rent is high.Leave."


def test_a_checkpoint_a_last_signal_and_a_caught_error_are_shown_and_can_be_kept(app, step, calls):
    @app.task
    def orders():
        try:
            step("card", OSError())
        except OSError:
            step("invoice")
        if not current_task().restore("index"):
            calls.append("row")
            current_task().checkpoint("index", 1)
        return current_task().wait_signal("ok")

    (job := orders.enqueue()).signal("ok", 7)
    plan = finished(job).preview_rerun(keep="invoice")
    assert plan.repeated == ["card", "index", "ok"]
    assert "may be its fallback" in plan.warnings[0]
    keep = ["invoice", *plan.repeated]
    assert job.preview_rerun(keep=keep) == mqlite.RerunPlan(kept=keep)
    assert (job.rerun(keep=keep).result(), calls) == (7, ["card", "invoice", "row"])
