"""A topic behaves the same whether its deliveries copy a small body or share it."""

import random
from contextlib import suppress

import msgspec
import pytest

import mqlite
from mqlite.engine import content, doctor
from support import postgres

QUEUES = ("plain", "keeps", "filtered", "dedup")


def play(location, seed):
    """Runs random calls. Returns everything that they showed, and how many bodies were copied."""
    rng, seen, copied, clock = random.Random(seed), [], 0, mqlite.ManualClock(1_700_000_000_000)

    def note(messages):
        seen.extend((m.seq_number, m.body, m.properties, m.delivery_count) for m in messages)
        return messages

    with mqlite.open(location, clock=clock) as mq:
        mq.subscribe("t", "plain")
        mq.subscribe("t", "keeps")
        mq.update_queue("keeps", retain_completed="1h")
        mq.subscribe("t", "filtered", expr='properties["n"] == "1"')
        mq.subscribe("t", "dedup")
        mq.update_queue("dedup", dedup_window="1m")
        for step in range(150):
            queue, number = rng.choice(QUEUES), rng.randrange(6)
            body = b"%d" % number * rng.choice([0, 5, 505, 513, 2000])
            properties = {"n": str(number % 2)}
            match rng.choice(["send", "publish", "key", "key", "receive", "receive", "other"]):
                case "send":
                    with suppress(mqlite.DedupConflict):
                        seen.append(
                            mq.send("t", body, properties=properties, message_id=str(number))
                        )
                case "publish":
                    mq.publish("t", body, properties=properties)
                case "key":
                    try:
                        seen.append(
                            mq.publish(
                                "t", str(number), idempotency_key=str(rng.randrange(6))
                            ).duplicate
                        )
                    except mqlite.DedupConflict:
                        seen.append("conflict")
                case "receive":
                    for message in note(mq.receive(queue, max_messages=3)):
                        rng.choice([message.complete] * 3 + [message.abandon, message.reject])()
                case _:
                    note(mq.receive(queue, mode="receive_and_delete"))
                    seen.append(mq.redrive(queue))
                    clock.advance(rng.choice([1000, 120_000, 25 * 3_600_000]))
                    mq.maintain()
            if step in (50, 100):  # The topic keeps a history during the middle third.
                mq.create_topic("t", retain="48h" if step == 50 else 0)
            if step == 99:
                # A history numbers its messages by their payloads, so those numbers may differ.
                seen.append([each.body for each in mq.peek("t", max_messages=100)])
            note(mq.peek(queue, max_messages=100))
            seen.append(msgspec.to_builtins(mq.stats(queue)))
            with mq.transaction() as tx:
                table = f"{str(location).partition('schema=')[2] or 'main'}.mqlite_messages"
                copied += tx.execute(
                    f"SELECT count(*) FROM {table} WHERE length(body) > 0"
                ).fetchone()[0]
        assert mq.core.store.run(doctor.examine()) == []
    return seen, copied


@pytest.mark.parametrize(
    ("store", "seed"),
    [("file", 1), ("file", 2), pytest.param("postgres", 3, marks=pytest.mark.slow)],
)
@pytest.mark.costly
def test_copied_and_shared_bodies_give_the_same_results(store, seed, tmp_path, monkeypatch):
    def location(name):
        return tmp_path / name if store == "file" else postgres.fresh_schema()

    with_copies, many = play(location("copied.db"), seed)
    monkeypatch.setattr(content, "MAX_COPIED_BYTES", -1)
    shared, few = play(location("shared.db"), seed)
    assert with_copies == shared
    assert many > few
    assert {True, "conflict"} <= {each for each in shared if isinstance(each, bool | str)}
