"""What a database does with the events that workers send it."""

import msgspec
import pytest

import mqlite
from mqlite.engine.jobs import job_events
from mqlite.requests.events import ReadEvents, SaveEvents
from mqlite.requests.resumable import Gather
from mqlite.types.job_events import NewEvent
from support.patience import eventually, start

DAY = 24 * 3600 * 1000


@pytest.fixture(autouse=True)
def queue(mq):
    mq.create_queue("q")


def emit(mq, message, *values, run_id=1, offset=0, ids=(), **fields):
    events = [
        NewEvent(msgspec.Raw(msgspec.json.encode(value)), ids[index] if ids else "")
        for index, value in enumerate(values)
    ]
    mq.do(SaveEvents(**lease(message), run_id=run_id, offset=offset, events=events, **fields))


def lease(message):
    return {
        "queue": message.queue,
        "seq_number": message.seq_number,
        "lock_token": message.lock_token,
    }


def read(mq, job_id, after=0):
    return mq.do(ReadEvents(id=job_id, after=after))


def values(mq, job_id):
    return [event.value for event in read(mq, job_id).events]


def running(mq, job_id="job", **options):
    mq.enqueue("q", "x", id=job_id, **options)
    [message] = mq.receive("q")
    return message


def gather(mq, parent, *ids):
    mq.do(Gather(**lease(parent), name="all", jobs=[mqlite.job("q", "x", id=id_) for id_ in ids]))
    return mq.receive("q", max_messages=len(ids))


def stored_count(world):
    return world.rows("SELECT count(*) FROM mqlite_task_events")[0][0]


def test_a_reader_continues_after_any_event(world, mq):
    message = running(mq)
    sent = [{"text": "ä\u0000", "a": 1}, None, 1.5, [2**53]]
    emit(mq, message, *sent)
    page = read(mq, "job")
    assert ([each.value for each in page.events], page.finished) == (sent, False)
    assert [*page.events[0].value] == ["text", "a"]
    assert page.events[0].emitted_at_ms == world.clock.now()
    message.complete()
    for index, event in enumerate(page.events, 1):
        rest = read(mq, "job", event.number)
        assert (rest.events, rest.finished) == (page.events[index:], True)
    with pytest.raises(mqlite.NotFound):
        read(mq, "other")


def test_only_the_latest_events_are_read(mq):
    [child] = gather(mq, running(mq), "child")
    emit(mq, child, *range(5))
    [grandchild] = gather(mq, child, "grandchild")
    emit(mq, grandchild, 5, 6)
    emit(mq, running(mq, "other"), "other")
    for job_id, expected in ("job", [4, 5, 6]), ("child", [4, 5, 6]), ("grandchild", [5, 6]):
        page = mq.do(ReadEvents(id=job_id, latest=3))
        assert ([each.value for each in page.events], page.has_more) == (expected, False)
        newer = mq.do(ReadEvents(id=job_id, latest=3, after=page.events[-2].number))
        assert newer.events == page.events[-1:]
    with pytest.raises(mqlite.InvalidArgument, match="latest"):
        mq.do(ReadEvents(id="job", latest=1001))


@pytest.mark.parametrize("news", ["event", "end"])
def test_a_waiting_reader_is_woken(world, mq, news):
    [child] = gather(mq, running(mq), "child")
    reader = start(mq.do, ReadEvents(id="job", wait_time_ms=20_000))
    channel = job_events.new_event_signal("job").channel
    eventually(lambda: world.core.store.waiters.count_waiters(channel))
    emit(mq, child, "x") if news == "event" else mq.cancel_job("job")
    page = reader.result()
    assert (len(page.events), page.finished) == ((1, False) if news == "event" else (0, True))


def test_a_repeated_request_stores_only_its_new_events(mq):
    message = running(mq)
    emit(mq, message, "a", "b")
    emit(mq, message, "a", "b", "c")
    emit(mq, message, "b", offset=1)
    emit(mq, message, "a", run_id=2)
    found = [(each.value, each.run) for each in read(mq, "job").events]
    assert found == [("a", 1), ("b", 1), ("c", 1), ("a", 2)]


def test_an_id_is_stored_once_for_each_job(mq):
    first, second = running(mq), running(mq, "other")
    emit(mq, first, 1, 2, 3, 4, ids=["1", 'é"', "1", ""])
    emit(mq, first, 5, 6, 7, 8, ids=["1", 'é"', "", "01"], run_id=2)
    emit(mq, second, 9, ids=["1"])
    assert (values(mq, "job"), values(mq, "other")) == ([1, 2, 4, 7, 8], [9])


def test_each_reader_gets_its_own_part_of_the_tree(mq):
    root = running(mq)
    emit(mq, root, "root")
    left, right = gather(mq, root, "left", "right")
    emit(mq, left, "left")
    [leaf] = gather(mq, left, "leaf")
    emit(mq, right, "right")
    emit(mq, leaf, "leaf")
    events = read(mq, "job").events
    assert [each.job_id for each in events] == ["job", "left", "right", "leaf"]
    assert read(mq, "left").events == [events[1], events[3]]
    assert (values(mq, "right"), values(mq, "leaf")) == (["right"], ["leaf"])


@pytest.mark.parametrize("how", ["expired", "canceled", "completed"])
def test_a_run_without_its_lease_adds_none(world, mq, how):
    message = running(mq)
    emit(mq, message, "kept")
    {
        "expired": lambda: world.later(DAY // 2),
        "canceled": lambda: mq.cancel_job("job"),
        "completed": message.complete,
    }[how]()
    with pytest.raises(mqlite.LockLost):
        emit(mq, message, "late", offset=1)
    assert values(mq, "job") == ["kept"]


def test_pages_are_bounded_by_count_and_size(mq):
    message = running(mq)
    emit(mq, message, *range(1000))
    emit(mq, message, *["x" * 65_534] * 20, offset=1000)
    message.complete()
    pages = [read(mq, "job")]
    while pages[-1].has_more:
        pages.append(read(mq, "job", pages[-1].events[-1].number))
    assert [len(page.events) for page in pages] == [1000, 16, 4]


def test_bad_events_are_refused_whole(mq):
    message = running(mq)
    with pytest.raises(mqlite.MessageTooLarge, match="emit it in parts"):
        emit(mq, message, "small", "x" * 65_535)
    with pytest.raises(mqlite.InvalidArgument, match="id must"):
        emit(mq, message, 1, 2, ids=["a", "\n"])
    mq.send("q", "plain")
    with pytest.raises(mqlite.InvalidArgument, match="is no job"):
        emit(mq, *mq.receive("q"), 1)
    assert values(mq, "job") == []


def test_events_beyond_the_limit_are_dropped_with_a_warning(mq, monkeypatch):
    monkeypatch.setattr(job_events, "MAX_EVENTS_PER_JOB", 3)
    message = running(mq)
    emit(mq, message, 1, 2, 3, ids="abc")
    emit(mq, message, 1, ids="a", run_id=2)
    assert mq.get_job("job").warning == ""
    emit(mq, message, 4, run_id=2, offset=1)
    assert values(mq, "job") == [1, 2, 3]
    assert "events were dropped" in mq.get_job("job").warning


def test_events_follow_a_job_that_is_redriven_to_another_queue(mq):
    mq.create_queue("other")
    [child] = gather(mq, running(mq), "child")
    emit(mq, child, "child")
    child.complete()
    [root] = mq.receive("q")
    emit(mq, root, "first")
    root.reject("broken")
    mq.redrive("q", target="other")
    emit(mq, *mq.receive("other"), "second", run_id=2)
    assert values(mq, "job") == ["child", "first", "second"]


@pytest.mark.parametrize("how", ["retention", "deleted", "deleted while running"])
def test_events_go_with_their_job(world, mq, how):
    message = running(mq)
    emit(mq, message, "secret")
    if how != "deleted while running":
        message.complete()
    if how == "retention":
        world.later(2 * DAY)
    else:
        mq.delete_matching(queue="q", jobs_only=True)
    assert stored_count(world) == 0


def test_a_child_keeps_its_events_from_a_later_job_with_its_parents_id(world, mq):
    root = running(mq, retain="1h")
    mq.do(Gather(**lease(root), name="all", jobs=[mqlite.job("q", "x", id="child", retain="9d")]))
    [child] = mq.receive("q")
    emit(mq, child, "old")
    child.complete()
    mq.receive("q")[0].complete()
    world.later(DAY)
    running(mq)
    assert (values(mq, "job"), values(mq, "child")) == ([], ["old"])


def test_a_repeated_key_hides_no_nesting_in_an_event_but_may_in_a_body_or_result(mq):
    deep = b'{"a":' + b"[" * 200 + b"]" * 200 + b',"a":1}'
    mq.enqueue("q", deep, id="job", content_type="application/json")
    [message] = mq.receive("q", wait=0)
    with pytest.raises(mqlite.InvalidArgument, match="an event must be nested less than 100"):
        emit(mq, message, msgspec.Raw(deep))
    message.complete(result=msgspec.Raw(deep))
    assert (message.body, values(mq, "job"), mq.get_job("job").result) == (deep, [], {"a": 1})
