"""google-re2 is loaded by the first filter with `matches`, and a failed load is tried again."""

import errno
import subprocess
import sys
from contextlib import contextmanager
from uuid import uuid4

import pytest

import mqlite
from mqlite.engine import filters
from mqlite.expr import regex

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

    for cache in (regex.load_re2, filters._compile_cached):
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
def test_until_it_is_installed_only_the_subscription_with_matches_misses_messages(
    mq, pattern, caplog
):
    mq.subscribe("orders", "new", expr=f"subject matches {pattern}")
    with failing_import(NOT_INSTALLED):
        for _ in range(100):
            mq.publish("orders", "before", **MESSAGE)
    assert "pip install google-re2" in caplog.text
    mq.publish("orders", "after", **MESSAGE)
    assert (mq.stats("all").total, [each.text for each in mq.peek("new")]) == (101, ["after"])
