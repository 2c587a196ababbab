"""What a loop over broadcasts gets, on every kind of handle and store."""

import msgspec
import pytest

import mqlite
from contract.ways import Blocking, together
from mqlite.engine.effects import NEW_BROADCAST
from mqlite.requests.broadcasts import ReadBroadcasts, SendBroadcast
from support.patience import eventually, start

MINUTE = 60_000


def follow(mq, *channels, **options):
    """Returns a function that gets the loop's next item."""
    if isinstance(mq, Blocking):
        items = mq.inner.follow(*channels, **options)
        return lambda: mq.loop.run(anext(items))
    return mq.follow(*channels, **options).__next__


def drain(next_item):
    """Returns the values and resets before the next heartbeat, and that heartbeat's position."""
    found = []
    while (item := next_item()).kind != "heartbeat":
        found.append(item.value if item.kind == "value" else item.kind)
    return found, item.position


def resume(mq, position, *channels):
    return drain(follow(mq, *channels or ["a"], after=position, heartbeat=0))


def newest(mq):
    return resume(mq, None)[1]


def stored(world):
    return world.rows("SELECT count(*), sum(length(data)) FROM mqlite_broadcasts")[0]


def test_a_loop_begins_with_a_reset_and_gets_only_its_channels(mq):
    mq.broadcast("a", "too early")
    next_item = follow(mq, "a", "ü b", heartbeat=0)
    assert next_item().kind == "reset"
    sent = [{"text": "ä\u0000", "a": 1}, None, 1.5, [2**63], "", False]
    for value in sent:
        mq.broadcast("other", "not for this loop")
        mq.broadcast("ü b", value)
    items = [next_item() for _ in sent]
    assert [(each.kind, each.channel, each.value) for each in items] == [
        ("value", "ü b", value) for value in sent
    ]
    assert [*items[0].value] == ["text", "a"]
    assert drain(next_item)[0] == []
    for index, item in enumerate(items, 1):
        assert resume(mq, item.position, "a", "ü b")[0] == sent[index:]


@pytest.mark.parametrize("after", [None, "", " "])
def test_a_missing_position_gives_a_reset(mq, after):
    assert resume(mq, after)[0] == ["reset"]


def test_the_position_of_an_empty_database_is_valid_until_a_value_expires(world, mq):
    position = newest(mq)
    assert resume(mq, position) == ([], position)
    mq.broadcast("a", 1)
    mq.broadcast("b", 2)
    assert resume(mq, position)[0] == [1]
    world.later(6 * MINUTE)
    assert resume(mq, position)[0] == resume(mq, position, "c")[0] == ["reset"]


def test_a_waiting_loop_is_woken(world, mq):
    next_item = follow(mq, "a")
    next_item()
    waiting = start(next_item)
    mq.broadcast("other", 1)
    eventually(lambda: world.core.store.waiters.count_waiters(NEW_BROADCAST.channel))
    mq.broadcast("a", 2)
    assert waiting.result().value == 2


def test_concurrent_senders_give_every_loop_one_order(mq):
    position = newest(mq)
    together(4, lambda sender: [mq.broadcast("a", [sender, number]) for number in range(10)])
    values, _ = resume(mq, position)
    assert sorted(values, key=lambda value: value[0]) == [
        [sender, number] for sender in range(4) for number in range(10)
    ]
    assert [msgspec.json.decode(each.value) for each in read(mq, position).events] == values


def read(mq, position, *channels):
    return mq.do(ReadBroadcasts(after=position, channels=[*channels]))


def test_maintenance_removes_values_after_five_to_six_minutes(world, mq):
    before = newest(mq)
    mq.broadcast("a", "secret")
    world.later(5 * MINUTE - 1)
    found, position = resume(mq, before)
    assert found == ["secret"]
    world.later(MINUTE + 1)
    assert stored(world) == (1, 0)
    assert world.rows("SELECT channel FROM mqlite_broadcasts") == [("",)]
    assert world.rows("SELECT count(*) FROM mqlite_follow_ups") == [(0,)]
    assert resume(mq, before)[0] == ["reset"]
    world.later(600 * MINUTE)
    mq.broadcast("a", "much later")
    assert resume(mq, position)[0] == ["much later"]


def test_a_sender_removes_old_values_if_no_maintenance_runs(world, mq):
    for number in range(3):
        mq.broadcast("a", number)
    world.change("DELETE FROM mqlite_follow_ups")  # as version 0.8.0 does
    world.clock.advance(5 * MINUTE)
    mq.broadcast("a", "new")
    assert stored(world) == (2, len('"new"'))


def test_a_value_from_a_wrong_clock_does_not_stop_the_expiry(world, mq):
    mq.broadcast("a", 1)
    world.change(f"UPDATE mqlite_broadcasts SET sent_at = sent_at + {10**9}")
    mq.broadcast("a", 2)
    world.later(6 * MINUTE)
    assert stored(world) == (1, 0)


def fill(world, count, data="1"):
    """Stores the first broadcasts of a database in one statement."""
    blob = f"'{data}'::bytea" if world.way == "postgres" else f"CAST('{data}' AS BLOB)"
    world.change(f"""
        WITH RECURSIVE n (i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i <= {count})
        INSERT INTO mqlite_broadcasts
        SELECT i, i, {world.clock.now()}, CASE WHEN i % 2 = 0 THEN 'a' ELSE 'b' END, {blob} FROM n
    """)


def test_a_long_log_is_read_in_pages_and_expires_whole(world, mq):
    mq.broadcast("c")
    position = newest(mq)
    fill(world, 2500)
    page = read(mq, position)
    assert (len(page.events), page.has_more) == (999, True)
    assert resume(mq, position)[0] == [1] * 1250
    assert read(mq, position, "c") == mqlite.types.broadcasts.BroadcastPage(position=newest(mq))
    world.later(6 * MINUTE)
    eventually(lambda: world.maintain() or stored(world) == (1, 0))


def test_a_page_has_at_most_a_mebibyte(world, mq):
    position, value = newest(mq), "x" * (64 * 1024 - 2)
    for _ in range(17):
        mq.broadcast("a", value)
    page = read(mq, position)
    assert (len(page.events), page.has_more) == (16, True)
    assert resume(mq, position)[0] == [value] * 17


def test_a_position_of_another_history_gives_a_reset(world, mq):
    mq.broadcast("a", 1)
    mq.broadcast("a", 2)
    position = newest(mq)
    world.change("DELETE FROM mqlite_broadcasts WHERE id = 2")  # as a restore does
    assert resume(mq, position)[0] == ["reset"]
    mq.broadcast("a", 3)
    mq.broadcast("a", 4)
    assert resume(mq, position)[0] == ["reset"]


def test_a_stamp_identifies_a_retry(mq):
    position = newest(mq)
    for stamp in (7, 7, 0, 0):
        mq.do(SendBroadcast(channel="a", stamp=stamp, value=msgspec.Raw(b"1")))
    with pytest.raises(mqlite.DedupConflict, match="stamp"):
        mq.do(SendBroadcast(channel="a", stamp=7, value=msgspec.Raw(b"2")))
    assert resume(mq, position)[0] == [1, 1, 1]


def test_a_bad_broadcast_is_refused_and_stores_nothing(world, mq):
    with pytest.raises(mqlite.MessageTooLarge, match=r"65538 bytes.*65536; broadcast an id"):
        mq.broadcast("a", "x" * 64 * 1024)
    for channel in ("", "x" * 256, "a\nb", 7, "\ud800"):
        with pytest.raises(mqlite.InvalidArgument, match="channel"):
            mq.broadcast(channel, 1)
    with pytest.raises(mqlite.InvalidArgument, match="value"):
        mq.broadcast("a", object())
    # An HTTP client can send JSON that no follower could decode.
    for raw in (b"1e999", b"[" * 500 + b"]" * 500):
        with pytest.raises(mqlite.InvalidArgument, match="value"):
            mq.do(SendBroadcast(channel="a", value=msgspec.Raw(raw)))
    with pytest.raises(mqlite.InvalidArgument, match="stamp"):
        mq.do(SendBroadcast(channel="a", stamp=-1))
    assert stored(world)[0] == 0


def test_a_bad_loop_is_refused_before_its_first_item(mq):
    for after in ("7", "7-", "-1-a", "1-g", "9" * 19 + "-a", "٣-a", 7):
        with pytest.raises(mqlite.InvalidArgument, match="after"):
            follow(mq, "a", after=after)
    for channels in ((), (["a"],), [str(number) for number in range(101)]):
        with pytest.raises(mqlite.InvalidArgument, match="channel"):
            follow(mq, *channels)
    with pytest.raises(mqlite.InvalidArgument, match="channel"):
        follow(mq, "a", "")()
    with pytest.raises(mqlite.InvalidArgument, match="heartbeat"):
        follow(mq, "a", heartbeat="often")
    with pytest.raises(mqlite.InvalidArgument, match="after"):
        read(mq, "7")


def hidden_by_repeated_key(depth):
    return msgspec.Raw(
        b'{"a":' + b'[{"b":' * (depth // 2) + b"1" + b"}]" * (depth // 2) + b',"a":1}'
    )


def test_a_repeated_key_hides_no_nesting(mq):
    position, deep = newest(mq), hidden_by_repeated_key(100)
    for value in (deep, ['"\\', deep]):
        with pytest.raises(mqlite.InvalidArgument, match="nested less than 100 deep"):
            mq.broadcast("a", value)
    with pytest.raises(mqlite.InvalidArgument, match="nested less than 100 deep"):
        mq.do(SendBroadcast(channel="a", stamp=1, value=deep))
    mq.broadcast("a", hidden_by_repeated_key(98))
    assert resume(mq, position)[0] == [{"a": 1}]


def test_brackets_in_strings_or_in_a_row_are_no_nesting(mq):
    deepest = "["
    for _ in range(99):
        deepest = [deepest]
    values = [deepest, ["[{" * 500, "\\", '\\"' + "[" * 500, {"[" * 500: '"'}], [[{}]] * 2000]
    position = newest(mq)
    for value in values:
        mq.broadcast("a", value)
    assert resume(mq, position)[0] == values
