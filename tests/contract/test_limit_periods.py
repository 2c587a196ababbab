"""An override whose period also applies to a rate or quota that it does not name."""

import pytest

import mqlite

pytestmark = pytest.mark.filterwarnings("error::UserWarning")
BOTH = {"rate": 500, "quota": 1000, "per": "1m"}
SLOWER = {"rate": 1, "per": "1s"}


@pytest.fixture
def hints(mq, caplog):
    mq.create_queue("q")
    return lambda: [text for text in caplog.messages if "one period" in text]


@pytest.mark.parametrize("state", ["queued", "scheduled", "completed"])
def test_the_caller_learns_the_resulting_numbers_once(mq, hints, state):
    mq.enqueue("q", limit=mqlite.limit("k", **BOTH), delay="1h" if state == "scheduled" else None)
    if state == "completed":
        mq.receive("q")[0].complete()
    mq.set_limit("k", **SLOWER)
    mq.set_limit("k", rate=2, per="1s")
    assert hints() == [
        "limit 'k' has one period for its rate and its quota, so it now allows a rate of 1 and a"
        " quota of 1000 per 1s; to keep the quota at 1000 per 1m, use: mqlite limits set k"
        " --rate 60 --per 1m"
    ]
    override = mq.list_limits()[0].override
    assert (override.rate, override.quota, override.per_ms) == (2, 0, 1000)
    mq.set_limit("k", rate=60, per="1m")
    assert len(hints()) == 1


@pytest.mark.parametrize(
    ("earlier", "change", "fix"),
    [
        ({}, {"quota": 10, "per": "1s"}, "--quota 600 --per 1m"),
        ({}, {"rate": 1, "per": "1h"}, "--rate 1 --quota 60000 --per 1h"),
        ({"quota": 70}, SLOWER, "--rate 60 --quota 70 --per 1m"),
        ({"rate": 1, "quota": 9, "per": "1s"}, {"rate": 5, "per": "1m"}, "--quota 540 --per 1m"),
    ],
)
def test_the_fix_keeps_both_bounds(mq, hints, earlier, change, fix):
    mq.enqueue("q", limit=mqlite.limit("k", **BOTH))
    mq.set_limit("k", paused=False, **earlier)
    mq.set_limit("k", **change)
    [hint] = hints()
    assert hint.endswith(fix)
    assert ("on average" in hint) == (change["per"] != "1s")


@pytest.mark.parametrize(
    ("own", "change"),
    [
        (BOTH, {"rate": 60}),
        (BOTH, {"rate": 60, "per": "1m"}),
        (BOTH, {"rate": 1, "quota": 20, "per": "1s"}),
        ({"rate": 500, "per": "1m"}, SLOWER),
        ({"quota": 1000, "per": "1m"}, {"quota": 20, "per": "1s"}),
        ({"concurrency": 2}, SLOWER),
    ],
)
def test_a_period_that_changes_no_other_bound_is_not_reported(mq, hints, own, change):
    mq.enqueue("q", limit=mqlite.limit("k", **own))
    mq.enqueue("q", limit=mqlite.limit("other", **BOTH))
    mq.set_limit("k", **change)
    mq.set_limit("unused", **change)
    assert hints() == []
