"""The supervisor receives for its children, so it must know their `last_attempt_alone`."""

import pytest

import mqlite
from support.patience import eventually, lines

PROGRAM = """
import mqlite
workers = mqlite.Workers()

@workers.worker("q", batch=10, batch_per_group=5, last_attempt_alone=ALONE)
def handle(messages):
    with open("seen", "a") as file:
        print(*sorted(f"{each.text}{each.delivery_count}" for each in messages), file=file)
"""


@pytest.mark.parametrize(("alone", "retries"), [(False, ["a2 b2"]), (True, ["a2", "b2"])])
def test_a_child_gets_last_attempts_as_it_has_declared(site, alone, retries):
    (site.folder / "shop.py").write_text(PROGRAM.replace("ALONE", str(alone)))
    site.mq.create_queue("q", max_delivery_count=2)
    site.mq.send_batch("q", [mqlite.message(text, group_id=text) for text in "ab"])
    # A running worker could receive the first message again before the second is abandoned.
    for message in site.mq.receive("q", max_messages=2):
        message.abandon()
    site.start(app="shop:workers")
    eventually(lambda: not site.mq.stats("q").total)
    assert lines(site.folder / "seen") == retries
