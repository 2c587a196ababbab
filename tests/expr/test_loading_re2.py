"""google-re2 is loaded by the first filter with `matches`, and a failed load is tried again."""

import errno
import subprocess
import sys
from contextlib import ExitStack, contextmanager, nullcontext
from uuid import uuid4

import pytest

import mqlite
from mqlite.clock import ManualClock
from mqlite.engine import filters
from mqlite.expr import regex
from mqlite.expr.gotime import zones

PATTERNS = ['"^new"', "properties.pattern"]
MESSAGE = {"subject": "new order", "properties": {"pattern": "^new"}}
LOAD_ERRORS = [
    OSError(errno.EMFILE, "Too many open files", "/home/ada/re2"),
    ImportError("/home/ada/re2/_re2.so: cannot open shared object file"),
    ModuleNotFoundError("No module named 're2._re2'", name="re2._re2"),
    RuntimeWarning("The global interpreter lock (GIL) has been enabled"),
]
NOT_INSTALLED = ModuleNotFoundError("No module named 're2'", name="re2")


@contextmanager
def failing_import(error):
    """Like a process that has compiled no filter yet, and in which `import re2` raises."""

    class Finder:
        def find_spec(self, name, *_):
            if name == "re2":
                raise error

    for cache in (regex.load_re2, filters._compile_cached, filters.filter_cache_of):
        cache.cache_clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.delitem(sys.modules, "re2", raising=False)
        patch.setattr(sys, "meta_path", [Finder(), *sys.meta_path])
        yield


@pytest.fixture
def mq():
    with mqlite.open(":memory:") as mq:
        mq.subscribe("orders", "all")
        yield mq


@pytest.mark.costly
@pytest.mark.parametrize("pattern", PATTERNS)
def test_only_a_filter_with_matches_loads_it(pattern):
    program = f"""
import sys, mqlite
with mqlite.open(":memory:") as mq:
    mq.subscribe("orders", "large", expr='body_json.total > 100 && subject != "matches"')
    mq.publish("orders", json={{"total": 500}})
    print(len(mq.receive("large")), "re2" in sys.modules)
    mq.subscribe("orders", "new", expr='subject matches {pattern}')
    print("re2" in sys.modules)
    print(mq.test_filter('subject matches "("').error)
"""
    lines = subprocess.check_output([sys.executable, "-c", program], text=True).splitlines()
    assert lines[:2] == ["1 False", "True"]
    assert "missing closing )" in lines[2]


@pytest.mark.parametrize("pattern", PATTERNS)
@pytest.mark.parametrize("error", LOAD_ERRORS, ids=lambda error: type(error).__name__)
def test_a_failed_load_refuses_the_publish_instead_of_skipping_a_subscription(mq, pattern, error):
    mq.subscribe("orders", "new", expr=f"subject matches {pattern}")
    with failing_import(error), pytest.raises(mqlite.Unavailable, match="google-re2") as refusal:
        mq.publish("orders", "first", **MESSAGE)
    assert "/home" not in str(refusal.value)
    mq.publish("orders", "second", **MESSAGE)
    for subscription in ("all", "new"):
        assert [message.text for message in mq.peek(subscription)] == ["second"]


@pytest.mark.parametrize("error", [*LOAD_ERRORS[:1], NOT_INSTALLED])
def test_a_filter_that_was_refused_for_a_failed_load_is_accepted_later(mq, error):
    expr = f'subject matches "^new|{uuid4()}"'
    with failing_import(error), pytest.raises(mqlite.MqliteError, match="google-re2"):
        mq.subscribe("orders", "new", expr=expr)
    mq.subscribe("orders", "new", expr=expr)
    mq.publish("orders", "first", **MESSAGE)
    assert len(mq.peek("new")) == 1


@pytest.mark.parametrize("pattern", PATTERNS)
def test_until_it_is_installed_a_publish_to_that_topic_is_refused(mq, pattern):
    mq.subscribe("orders", "new", expr=f"subject matches {pattern}")
    mq.subscribe("other", "large", expr="body_size > 0")
    with failing_import(NOT_INSTALLED):
        for wait in (True, False):
            with pytest.raises(mqlite.Unsupported, match=r"mqlite\[regex]") as refusal:
                mq.publish("orders", "before", wait=wait, **MESSAGE)
        mq.publish("other", "before")
    assert pattern not in str(refusal.value)
    mq.publish("orders", "after", **MESSAGE)
    assert (mq.stats("all").total, [each.text for each in mq.peek("new")]) == (1, ["after"])


@pytest.mark.slow
@pytest.mark.parametrize("way", ["publish", "transaction", "http"])
def test_the_refusal_ends_when_another_process_replaces_the_filter(tmp_path, way):
    with ExitStack() as stack:
        mq = stack.enter_context(mqlite.open(tmp_path / "mq.db"))
        mq.subscribe("orders", "new", expr='subject matches "^new"')
        mq.publish("orders", "x")  # This fills the cache of names.
        if way == "http":
            url = stack.enter_context(mq.serving(tokens=["token"]))
            mq = stack.enter_context(mqlite.connect(url, token="token"))

        def publish():
            with mq.transaction() if way == "transaction" else nullcontext(mq) as sender:
                sender.publish("orders", "x", **MESSAGE)

        stack.enter_context(failing_import(NOT_INSTALLED))
        with pytest.raises(mqlite.Unsupported, match="google-re2"):
            publish()
        program = (
            "import mqlite, sys; mqlite.open(sys.argv[1]).subscribe('orders', 'new', expr='true')"
        )
        subprocess.run([sys.executable, "-c", program, tmp_path / "mq.db"], check=True)
        publish()
        assert mq.stats("new").active == 1


def test_a_replay_that_cannot_run_does_not_pause_its_subscription(mq):
    mq.create_topic("orders", retain="1d")
    mq.publish("orders", "first", **MESSAGE)
    mq.subscribe("orders", "new", expr='subject matches "^new"')
    with failing_import(NOT_INSTALLED), pytest.raises(mqlite.Unsupported):
        mq.replay("new", since="1h")
    mq.publish("orders", "second", **MESSAGE)
    assert [each.text for each in mq.receive("new")] == ["second"]


@pytest.mark.parametrize(("error", "is_retried"), [(LOAD_ERRORS[0], True), (NOT_INSTALLED, False)])
def test_a_schedule_whose_filter_cannot_run_stops_no_other(error, is_retried):
    clock = ManualClock()
    with mqlite.open(":memory:", clock=clock) as mq:
        mq.subscribe("orders", "new", expr='subject matches "^new"')
        mq.create_queue("q")
        mq.create_schedule("first", queue="orders", cron="@every 50s", subject="new")
        mq.create_schedule("second", queue="q", cron="@every 60s")
        clock.advance(60_000)
        with failing_import(error):
            mq.maintain()
        assert (mq.stats("new").total, mq.stats("q").total) == (0, 1)
        mq.maintain()
        assert mq.stats("new").active == is_retried


def test_a_time_zone_that_cannot_be_read_refuses_the_publish(mq, monkeypatch):
    def open_zone(name):
        raise OSError(errno.EMFILE, "Too many open files")

    mq.subscribe("orders", "zoned", expr="enqueued_at.In(timezone(subject)).Year() > 2000")
    mq.publish("orders", "x", subject="No/Such")
    assert mq.stats("zoned").dead_lettered == 1
    monkeypatch.setattr(zones, "ZoneInfo", open_zone)
    with pytest.raises(mqlite.Unavailable, match="Too many open files"):
        mq.publish("orders", "x", subject="Not/Loaded")
    assert mq.stats("all").total == 1
