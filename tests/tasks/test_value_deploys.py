"""A deploy changes a task's classes, enums or steps while its jobs wait."""

import pytest

import mqlite
from mqlite import current_task, testing
from mqlite.requests.base import run_requests
from mqlite.serialization import classes
from mqlite.tasks import stranded_jobs
from tasks import passing
from tasks.passing import USES

IMPORTS = """
import attrs, enum, mqlite, msgspec, pydantic, uuid
from dataclasses import dataclass, field
from typing import Any, Literal, NotRequired, TypedDict
"""


@pytest.fixture
def mq():
    with testing.open_memory() as mq:
        yield mq
    classes.aliases_by_class.clear()


def run(code):
    """Returns the value and the annotation that a release's code defines."""
    names = {"__name__": "shop"}
    exec(compile(IMPORTS + code, "shop.py", "exec", dont_inherit=True), names)
    return names.get("value"), names["annotation"]


def deploy(mq, use, old_code, new_code):
    """Returns the app of the new release, and a function that returns what the job then reads."""
    old, new, seen = mqlite.App(), mqlite.App(unknown_wait="1s"), []
    with testing.open_app(old, mq):
        job = passing.declare(old, use, *run(old_code), [])()
        testing.work(old)
    passing.declare(new, use, *run(new_code), seen)

    def read():
        with testing.open_app(new, mq):
            return passing.finish(new, use, job.id, seen)

    return new, read


def verdict(names, base="Enum"):
    return f"Verdict = enum.{base}('Verdict', {names!r}, module='shop')\n"


WITH_MEMBERS = [
    "value, annotation = Verdict.REJECTED, Verdict",
    "value, annotation = [None, Verdict.REJECTED, Verdict.NEW], list[Verdict | None]",
    "value, annotation = {Verdict.REJECTED: 'a', Verdict.NEW: 'b'}, dict[Verdict, str]",
    "value, annotation = {Verdict.REJECTED}, set[Verdict]",
    """
@dataclass
class Review:
    verdict: Verdict
    def __post_init__(self): self.name = self.verdict.name
    def __repr__(self): return self.name
value, annotation = Review(Verdict.REJECTED), Review
""",
    """
class Review(pydantic.BaseModel):
    by_step: dict[str, Verdict] = pydantic.Field(serialization_alias='byStep')
value, annotation = [Review(by_step={'b': Verdict.NEW, 'a': Verdict.REJECTED})], list[Review]
""",
    """
class Base(msgspec.Struct, array_like=True): id: int
class Review(Base): verdict: Verdict
value, annotation = Review(1, Verdict.REJECTED), Base
""",
]


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("code", WITH_MEMBERS)
@pytest.mark.parametrize("names", ["NEW OLD APPROVED REJECTED", "REJECTED NEW"])
def test_a_member_is_found_by_its_name(mq, use, code, names):
    new_code = verdict(names) + code
    _, read = deploy(mq, use, verdict("NEW OLD REJECTED") + code, new_code)
    assert repr(read()) == repr(run(new_code)[0])


@pytest.mark.parametrize("use", ["argument", "step", "child"])
@pytest.mark.parametrize("base", ["IntEnum", "Flag"])
def test_so_is_one_that_equals_its_number_and_a_flag(mq, use, base):
    code = "value, annotation = [Verdict.REJECTED], list[Verdict]"
    old, new = (verdict(names, base) + code for names in ("NEW REJECTED", "NEW OK REJECTED"))
    assert [each.name for each in deploy(mq, use, old, new)[1]()] == ["REJECTED"]


@pytest.mark.parametrize("code", WITH_MEMBERS[:2])
def test_a_renamed_member_or_enum_is_found(mq, code):
    old = verdict("NEW REJECTED") + code
    assert "DECLINED" in repr(deploy(mq, "step", old, old.replace("REJECTED", "DECLINED"))[1]())
    renamed = (verdict("NEW APPROVED REJECTED") + code).replace("Verdict", "Decision")
    assert "Decision.REJECTED" in repr(deploy(mq, "step", old, renamed)[1]())


@pytest.mark.parametrize("use", USES)
def test_a_removed_member_fails_its_reader(mq, use):
    old = verdict("NEW REJECTED APPROVED") + "value, annotation = [Verdict.REJECTED], list[Verdict]"
    _, read = deploy(mq, use, old, verdict("NEW APPROVED") + "annotation = list[Verdict]")
    with pytest.raises(mqlite.JobFailed, match=r"Verdict\.REJECTED, which that enum no longer has"):
        read()


PAYMENTS = """
@dataclass
class Paid: order: int
@dataclass
class Held: order: int
@dataclass
class Declined:
    order: int
    reason: str
@dataclass
class Refund(Paid): cents: int
"""


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    ("old", "change", "more", "expected"),
    [
        ("Paid(1), Paid | Held", ("Paid | Held", "Held | Paid"), "", "Paid"),
        ("Declined(1, ''), Paid | Declined", ("Declined", "Refused"), "", "Refused"),
        ("Refund(1, 2), Paid", ("Paid", "Payment"), "", "Refund"),
        ("Paid(1), Paid", ("Paid", "Payment"), "", "Payment"),
        ("Refund(1, 2), Paid", ("Refund", "Return"), "Return, aliases=['Refund']", "Return"),
        ("Held(1), Paid | Held", ("Held", "Kept"), "Kept, aliases='Held'", "Kept"),
    ],
)
def test_a_class_is_found_after_a_change(mq, use, old, change, more, expected):
    old = f"{PAYMENTS}value, annotation = {old}\n"
    new = old.replace(*change) + (more and f"mqlite.register_type({more})")
    assert type(deploy(mq, use, old, new)[1]()).__name__ == expected


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    ("old", "name"), [("Refund(1, 2), Paid", "Refund"), ("Held(1), Paid | Held", "Held")]
)
def test_a_removed_class_fails_its_reader_and_the_error_names_aliases(mq, use, old, name):
    old = f"{PAYMENTS}value, annotation = {old}\n"
    _, read = deploy(mq, use, old, old.replace(name, "Other"))
    error = "UnknownTask" if use == "argument" else "Invalid"
    with pytest.raises(mqlite.JobFailed, match=f"{error}.*'{name}'.*aliases"):
        read()


# The line with `dry_run` exists only in the sender's release.
NEW_FIELDS = {
    "dataclass": "@dataclass\nclass Order:",
    "attrs": "@attrs.define\nclass Order:",
    "struct": "class Order(msgspec.Struct, rename='camel'):",
    "model": "class Order(pydantic.BaseModel):",
    "strict model": "class Order(pydantic.BaseModel, extra='forbid'):",
    "pydantic dataclass": "@pydantic.dataclasses.dataclass\nclass Order:",
    "subclass": "@dataclass\nclass Base: pass\n@dataclass\nclass Order(Base):",
}
PLACES = [
    "value, annotation = order, Base",
    "value, annotation = {'a': [None, order]}, dict[str, list[Base | None]]",
    "value, annotation = (1, order), tuple[int, Base]",
    "@dataclass\nclass Other: dry_run : bool\nvalue, annotation = order, Other | Base",
]


def releases(head, field, arguments, place=PLACES[0]):
    base = "" if "class Base" in head else "Base = Order\n"
    template = f"{head}\n    id: int\n    {{}}\n{base}order = Order(id=1, {{}})\n"
    return template.format(field, arguments) + place, template.format("", "") + place


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("head", NEW_FIELDS.values(), ids=NEW_FIELDS)
def test_a_worker_that_lacks_a_set_field_leaves_the_job(mq, head, place):
    sent, lacking = releases(head, "dry_run: bool = False", "dry_run=True", place)
    app, read = deploy(mq, "argument", sent, lacking)
    [warning], _ = run_requests(
        mq, stranded_jobs.describe(app._registry.find_check, ["default"], owns_tasks=True)
    )
    assert "has no field 'argument.dry" in warning
    with pytest.raises(mqlite.JobFailed, match=r"UnknownTask.*has no field 'argument\.dry"):
        read()


@pytest.mark.parametrize(
    ("head", "field", "arguments"),
    [
        (NEW_FIELDS["dataclass"], "dry_run: bool = False", "dry_run=False"),
        (NEW_FIELDS["dataclass"], "fax: str", "fax='555'"),
        (NEW_FIELDS["dataclass"], "trace: uuid.UUID = field(default_factory=uuid.uuid4)", ""),
        (NEW_FIELDS["model"], "tags: list[str] = pydantic.Field(default_factory=list)", ""),
        (
            "class Order(pydantic.BaseModel, extra='ignore'):",
            "dry_run: bool = False",
            "dry_run=True",
        ),
    ],
)
def test_other_changes_of_fields_strand_no_job(mq, head, field, arguments):
    assert deploy(mq, "argument", *releases(head, field, arguments))[1]().id == 1


def test_an_optional_key_counts_as_set_until_an_operator_removes_it(mq):
    codes = releases("class Order(TypedDict):", "dry_run: NotRequired[bool]", "dry_run=False")
    _, read = deploy(mq, "argument", *codes)
    with pytest.raises(mqlite.JobFailed, match="UnknownTask") as raised:
        read()
    mq.update_job(raised.value.job, kwargs={"argument": {"id": 2}})
    mq.retry_job(raised.value.job)
    assert read() == {"id": 2}


def test_a_schedule_is_created_again_after_its_notes_have_changed(mq):
    for names in "NEW REJECTED", "NEW REJECTED LATER":
        app, (value, annotation) = mqlite.App(), run(verdict(names) + WITH_MEMBERS[0])

        def review(verdict: annotation): ...

        with testing.open_app(app, mq):
            call = app.task(review, name="review").job(value)
            stored = mq.create_schedule("daily", cron="0 6 * * *", job=call)
        assert stored.message.properties == call.message.properties


# Versions

BEGINNINGS = {
    "step": lambda task, child: task.step("first", int),
    "checkpoint": lambda task, child: task.checkpoint("first", 1),
    "sleep": lambda task, child: task.sleep("first", 0),
    "gather": lambda task, child: task.gather("first", [child.job()]),
    "wait": lambda task, child: None,
}


def release(version, seen, begin=BEGINNINGS["step"], **options):
    app = mqlite.App(unknown_wait="1s")
    child = app.task(lambda: None, name="child")

    @app.task(name="flow", version=version, **options)
    def flow():
        task = current_task()
        seen.append((version, task.version))
        begin(task, child)
        task.wait_signal("go")
        return task.step("last", lambda: task.version)

    return app, flow


@pytest.mark.parametrize("begin", BEGINNINGS.values(), ids=BEGINNINGS)
def test_a_job_keeps_its_version(stored_app, begin):
    mq, seen = stored_app.mq, []
    for version in 2, 3:
        app, flow = release(version, seen, begin)
        with testing.open_app(app, mq):
            flow.using(id=f"begun {version}").enqueue()
            testing.work(app)
            flow.using(id=f"waiting {version}").enqueue().signal("go")
    with testing.open_app(app, mq):
        flow.get_job("begun 2").signal("go")
        assert [flow.get_job(id_).result() for id_ in ("begun 2", "waiting 2")] == [2, 3]


@pytest.mark.parametrize("begin", BEGINNINGS.values(), ids=BEGINNINGS)
def test_an_older_worker_runs_nothing_of_a_newer_job(mq, begin):
    seen = []
    (new, flow), (old, _) = release(2, [], begin), release(1, seen, begin)
    with testing.open_app(new, mq):
        job = flow.enqueue()
        testing.work(new)
        job.signal("go")
    [warning], _ = run_requests(
        mq, stranded_jobs.describe(old._registry.find_check, ["default"], owns_tasks=True)
    )
    assert "begun under version 2" in warning
    with testing.open_app(old, mq):
        testing.work(old)
        assert mq.get_job(job.id).attempts == 0
        with pytest.raises(mqlite.JobFailed, match=r"UnknownTask.*begun under version 2"):
            old.get_job(job.id).result()
    with testing.open_app(new, mq):
        job.retry()
        assert (job.result(), seen) == (2, [])


def test_a_rerun_has_the_version_of_the_steps_that_it_keeps(mq):
    (old, flow), (new, _) = release(2, []), release(3, [])
    with testing.open_app(old, mq):
        job = flow.enqueue()
        job.signal("go")
        job.result()
    with testing.open_app(new, mq):
        reruns = [new.get_job(job.id).rerun(from_step=name) for name in ("last", "first")]
        for each in reruns:
            each.signal("go")
        assert [each.result() for each in reruns] == [2, 3]


def test_a_direct_call_has_the_current_version(app):
    inner = app.task(lambda: current_task().version, name="inner", version=3)
    outer = app.task(lambda: [inner(), current_task().version], name="outer", version=2)
    assert outer() == outer.enqueue().result() == [3, 2]


@pytest.mark.parametrize("version", [0, "2", 1.5, True])
def test_a_version_is_a_positive_integer(app, version):
    with pytest.raises(mqlite.InvalidArgument, match="version"):
        app.task(lambda: None, name="flow", version=version)
