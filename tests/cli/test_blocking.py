"""The commands set `block_on_dead_letter`, and show the groups that wait."""

from __future__ import annotations

from collections.abc import Callable

import mqlite

from .conftest import Run


def test_peek_and_status_name_the_group_and_its_dead_letter(
    cli: Run, ok: Callable[..., str], mq: mqlite.Embedded
) -> None:
    ok("create-queue", "q", "--block-on-dead-letter")
    assert "needs dead_letter_on" in cli("create-queue", "q", "--dead-letter-on-expire=false").err
    for text in ("placed", "canceled"):
        mq.send("q", text, group_id="customer 7")
    mq.receive("q")[0].reject()
    dead, waiting = ok("peek", "q").splitlines()
    assert dead.startswith('seq=1 state=dead_lettered group="customer 7" blocks=1 ')
    assert waiting.startswith('seq=2 state=active behind=1 group="customer 7" blocked-by=1 ')
    warning = "group 'customer 7' of queue 'q' is blocked by dead letter 1, and 1 message waits"
    assert warning in ok("status")
    ok("create-queue", "q", "--block-on-dead-letter=false")
    assert ok("receive", "q").startswith("seq=2 ")
