"""`job.rerun` runs a task again, from the top or from one of its steps."""

import asyncio
from contextlib import contextmanager, suppress

import pytest
from pydantic import SecretStr

import mqlite
from mqlite import InvalidArgument, current_task, testing


@pytest.fixture
def calls():
    return []


@pytest.fixture
def step(calls):
    """Runs a step that records its name, and returns or raises the given outcome."""

    def run(name, outcome=None):
        def call():
            calls.append(name)
            if isinstance(outcome, Exception):
                raise outcome
            return outcome

        return current_task().step(name, call)

    return run


def finished(job):
    with suppress(mqlite.JobFailed):
        job.result()
    return job


@pytest.mark.parametrize("strict", [False, True])
def test_a_fallback_that_was_taken_stays_taken(app, step, calls, strict):
    card = [ConnectionError("declined")]

    @app.task(strict_steps=strict)
    def pay(address: str) -> list:
        try:
            payment = step("card", card[0])
        except ConnectionError as error:
            payment = step("invoice", f"invoice, {error}")
        current_task().sleep("packing", "1h")
        return [payment, step("ship", address)]

    job = finished(pay.enqueue("Bern"))
    card[0] = "card"
    calls.clear()
    new = job.rerun("ship", {"address": "Basel"})
    testing.work(app)
    assert new.status().state == "completed"
    assert (new.result(), calls) == (["invoice, declined", "Basel"], ["ship"])
    assert new.rerun("card").result() == ["card", "Basel"]
    assert job.result() == ["invoice, declined", "Bern"]


@pytest.mark.parametrize("options", [{"retries": 0}, {"retries": 2}, {"retry_on": KeyError}])
def test_a_failed_job_runs_again_from_the_step_that_failed_it(app, step, calls, options):
    @app.task(**options)
    def ship(address: str) -> str:
        step("charge")
        return step("ship", address or ValueError("no address"))

    job = finished(ship.enqueue(""))
    assert job.rerun("ship", {"address": "Bern"}).result() == "Bern"
    assert (calls.count("charge"), job.status().state) == (1, "failed")


@pytest.mark.parametrize("early", [False, True])
def test_only_the_signals_that_were_received_before_the_step_are_kept(app, step, early):
    @app.task
    def publish() -> list:
        topic = current_task().wait_signal("topic")
        step("draft")
        verdict = current_task().wait_signal("verdict")
        step("print")
        return [topic, verdict]

    job = publish.enqueue()
    for name in ("topic", "verdict"):
        if not early:
            testing.work(app)
        job.signal(name, "old")
    assert finished(job).rerun("print").result() == ["old", "old"]
    for name in ("draft", "verdict"):
        new = job.rerun(name)
        testing.work(app)
        assert not new.signal("verdict", "new").duplicate
        assert new.result() == ["old", "new"]


def test_a_signal_without_a_record_of_its_receipt_is_reported(app, step):
    @app.task
    def publish() -> str:
        step("draft")
        return current_task().wait_signal("verdict")

    job = publish.enqueue()
    job.signal("verdict", "old")
    with pytest.warns(UserWarning, match="needs signal 'verdict' again"):
        new = finished(job).rerun("draft")
    new.signal("verdict", "new")
    assert new.result() == "new"


def test_a_timeout_stays_although_the_signal_came_later(app, step):
    @app.task
    def review() -> list:
        try:
            verdict = current_task().wait_signal("verdict", timeout="1h")
        except TimeoutError:
            verdict = "expired"
        current_task().sleep("pause", "1d")
        return [verdict, step("file")]

    job = review.enqueue()
    testing.work(app)
    testing.later(app.mq, "2h")
    testing.work(app)
    job.signal("verdict", "late")
    with pytest.warns(UserWarning, match="signal 'verdict'"):
        assert finished(job).rerun("file").result() == ["expired", None]


def test_later_timeouts_of_a_loop_are_waited_for_again(app, step, calls):
    @app.task
    def remind() -> None:
        for day in range(3):
            with suppress(TimeoutError):
                current_task().wait_signal("paid", timeout="1d")
            step(f"mail {day}")

    job = finished(remind.enqueue())
    calls.clear()
    job.rerun("mail 2")
    with pytest.warns(UserWarning, match="only the first of the 3 timeouts of 'paid'"):
        new = job.rerun("mail 0")
    testing.work(app)
    assert (sorted(calls), new.status().state) == (["mail 0", "mail 2"], "scheduled")


def test_a_loop_whose_checkpoint_was_overwritten_passes_through_the_kept_steps(app, step, calls):
    @app.task
    def render() -> None:
        for page in range(current_task().restore("page", 0), 4):
            step(f"page {page}")
            current_task().checkpoint("page", page + 1)

    job = finished(render.enqueue())
    for name, repeated in (("page 2", [2, 3]), ("page 3", [3]), ("page", [1, 2, 3])):
        calls.clear()
        job.rerun(name).result()
        assert calls == [f"page {page}" for page in repeated]


def test_gathered_results_and_failures_are_kept(app, step, calls):
    @app.task(retries=0)
    def invert(number: int) -> float:
        calls.append(number)
        return 1 / number

    @app.task
    def parent(numbers: list[int]) -> list:
        results = current_task().gather("good", [invert.job(each) for each in numbers])
        try:
            current_task().gather("bad", [invert.job(0)])
        except mqlite.JobFailed as error:
            results.append(error.job.state)
        step("sum")
        return results

    job = finished(parent.enqueue([1, 2]))
    calls.clear()
    assert job.rerun("sum", {"numbers": [2, 1]}).result() == [0.5, 1, "failed"]
    assert calls == ["sum"]
    assert job.rerun("good", {"numbers": [4]}).result() == [0.25, "failed"]


def test_a_later_step_of_a_chain_gets_its_inputs(app):
    @app.task
    def add(number: int) -> int:
        return sum(current_task().inputs()) + number

    _, second, third = app.enqueue_batch(mqlite.chain(add.job(1), add.job(10), add.job(100)))
    assert third.result() == 111
    assert second.rerun(kwargs={"number": 20}).result() == 21
    assert len(app.mq.list_jobs()) == 4


def test_positional_arguments_are_corrected_by_name(app):
    @app.task
    def join(first: str, /, second: str, *rest: str) -> str:
        return first + second + "".join(rest)

    job = finished(join.enqueue("a", "b", "c"))
    with pytest.raises(InvalidArgument, match="no parameter 'frist'"):
        job.rerun(kwargs={"frist": "A"})
    new = job.rerun(kwargs={"first": "A"})
    assert new.result() == "Abc"
    assert new.rerun(kwargs={"second": "B"}).result() == "ABc"
    with pytest.raises(InvalidArgument, match=r"values of \*rest"):
        finished(join.enqueue("a", "b", "c" * 5000)).rerun()


@pytest.mark.parametrize("length", [4040, 4055, 4066, 4070, 9000])
def test_cut_arguments_must_be_supplied(app, length):
    @app.task
    def measure(unit: str, text: str, factor: int = 1) -> list:
        return [unit, len(text), factor]

    job = finished(measure.enqueue("m", "," * length, 10**30))
    with pytest.raises(InvalidArgument, match=r"needs ('text', )?'factor' in kwargs .* cut"):
        job.rerun()
    assert job.rerun(kwargs={"text": "ab", "factor": 3}).result() == ["m", 2, 3]


def test_arguments_that_were_not_kept_must_be_supplied(app, step):
    @app.task(keep_arguments=False)
    def private(first: int, /, second: int = 0) -> list:
        return [step("a", first), step("b", second)]

    job = finished(private.enqueue(1, 2))
    with pytest.raises(InvalidArgument, match=r"needs 'second' in kwargs .* not kept"):
        job.rerun(kwargs={"first": 3})
    new = job.rerun(kwargs={"first": 3, "second": 4})
    assert (new.result(), new.status().arguments) == ([3, 4], "")
    with pytest.warns(UserWarning, match="deleted the errors of its steps"):
        assert job.rerun("b", {"first": 3, "second": 4}).result() == [1, 4]


def test_masked_arguments_must_be_supplied_and_stay_masked(app):
    @app.task(retries=0)
    def log_in(pin: SecretStr, /, user: str, password: SecretStr) -> int:
        assert user
        return len(pin.get_secret_value() + password.get_secret_value())

    failed = finished(log_in.enqueue(SecretStr("1234"), "", SecretStr("swordfish")))
    job = failed.rerun(kwargs={"user": "ann"})
    assert job.result() == 13
    with pytest.raises(InvalidArgument, match=r"needs 'pin', 'password' in kwargs .* masked"):
        job.rerun()
    new = job.rerun(kwargs={"pin": "98765", "password": SecretStr("hunter2")})
    assert new.result() == 12
    for shown in (job.status().arguments, new.status().arguments):
        assert "ann" in shown
        assert not any(text in shown for text in ("1234", "swordfish", "98765", "hunter2"))


def test_an_async_caller_reruns_with_an_id(app, calls):
    @app.task
    def tick() -> None:
        calls.append(current_task().id)

    job = finished(tick.enqueue())
    assert [asyncio.run(job.arerun(id="again")).duplicate for _ in range(2)] == [False, True]
    testing.work(app)
    assert calls == [job.id, "again"]


def test_a_step_runs_again_without_the_checkpoints_that_it_wrote(app):
    rows = []

    @app.task
    def export() -> str:
        task = current_task()

        def write_rows():
            for row in range(task.restore("row", 0), 3):
                rows.append(row)
                task.checkpoint("row", row + 1)

        task.checkpoint("format", task.restore("format") or f"after {len(rows)} rows")
        task.step("rows", write_rows)
        return task.restore("format")

    job = export.enqueue()
    assert job.result() == job.rerun(from_step="rows").result() == "after 0 rows"
    assert rows == [0, 1, 2] * 2


def test_a_completed_jobs_unique_key_still_excludes_its_duplicates(app):
    task = app.task(lambda user: None, name="sync", unique="{user}")
    first = task.enqueue(7)
    first.result()
    holder = task.enqueue(7)
    with pytest.raises(mqlite.InvalidArgument, match="holds its unique key"):
        first.rerun()
    holder.result()
    assert first.rerun().id == task.enqueue(7).id


@pytest.mark.parametrize("keep_arguments", [True, False])
@pytest.mark.filterwarnings("ignore:.*has not kept its properties")
def test_a_rerun_is_held_with_its_tenant_and_has_events_of_its_own(app, keep_arguments):
    @app.task(keep_arguments=keep_arguments)
    def greet():
        current_task().emit(current_task().id, id="once")

    first = greet.using(properties={"tenant": "acme"}).enqueue()
    first.result()
    app.mq.pause_property("tenant", "acme")
    again = first.rerun()
    assert (again.status().state, again.status().paused) == ("deferred", "property")
    app.mq.resume_property("tenant", "acme")
    assert [[event.value for event in job.events()] for job in (again, first)] == [
        [again.id],
        [first.id],
    ]


def test_a_reruns_descendants_stay_with_a_tenant_whose_value_was_not_kept(app):
    @app.task(keep_arguments=False)
    def tree(depth: int):
        if depth:
            current_task().gather("below", [tree.job(depth - 1)])
        else:
            current_task().emit("leaf")

    first = tree.using(properties={"tenant": "acme"}).enqueue(0)
    first.result()
    with pytest.warns(UserWarning, match="has not kept its properties"):
        again = first.rerun(kwargs={"depth": 2})

    @app.around_job
    @contextmanager
    def pause_during_second_level(message):
        if message.job_id != again.id and not app.mq.list_paused_properties():
            app.mq.pause_property("tenant", "acme")
        yield

    testing.work(app)
    found = app.mq.list_jobs(properties={"tenant": "acme"})
    assert [job.state for job in found] == ["deferred", "blocked", "blocked", "completed"]
    app.mq.delete_matching(properties={"tenant": "acme"}, jobs_only=True)
    assert app.mq.list_jobs() == []


def test_a_masked_argument_without_a_name_cannot_be_supplied(app):
    @app.task
    def log_in(user: str, *pins: SecretStr) -> None:
        pass

    job = finished(log_in.enqueue("ann", SecretStr("1234")))
    with pytest.raises(InvalidArgument, match="masked argument at position 2"):
        job.rerun()
