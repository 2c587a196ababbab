"""Interrupted transactions on a database server, and on a file that others have open."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

import mqlite
from support import libsql, postgres
from support.patience import eventually, start

from .points import Interrupt, Interrupts


@pytest.fixture(params=["postgres", "libsql", "shared"])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    path = tmp_path / "mq.db"
    if request.param == "postgres":
        yield f"{postgres.fresh_schema()}&connections=1"
    elif request.param == "libsql":
        with libsql.sqlite_server(path) as server:
            yield server.url
    else:
        with mqlite.open(path):
            yield str(path)


@pytest.mark.parametrize("again", [0, 1])
def test_an_interrupted_transaction_is_atomic(
    database: str, again: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send_two() -> None:
        with mq.transaction() as tx:
            tx.send("q")
            tx.send("q")

    unraisable: list[sys.UnraisableHookArgs] = []
    monkeypatch.setattr(sys, "unraisablehook", unraisable.append)
    with mqlite.open(database) as mq:
        mq.create_queue("q")
        for point in count(1):
            interrupts = Interrupts(point, again)
            with suppress(Interrupt):
                interrupts.run(send_two)
            send_two()
            assert mq.stats("q").total % 2 == 0
            if not interrupts.raised:
                break
    assert AttributeError not in {each.exc_type for each in unraisable}


@pytest.mark.skipif(sys.platform == "win32", reason="no signals for threads")
def test_a_long_statement_on_postgresql_is_canceled() -> None:
    url = f"{postgres.fresh_schema()}&connections=1"
    sleep = "SELECT pg_sleep(3601)"
    main = threading.get_ident()
    heard = threading.Event()

    def handler(*_: object) -> None:
        if not heard.is_set():
            heard.set()
            raise Interrupt

    def sleeps() -> bool:
        active = "SELECT query FROM pg_stat_activity WHERE state = 'active'"
        return (sleep,) in postgres.rows(url, active)

    def interrupt() -> None:
        eventually(sleeps)
        while not heard.wait(0.05):  # a signal just before a wait does not end it
            signal.pthread_kill(main, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, handler)
    with mqlite.open(url) as mq:
        interrupting = start(interrupt)
        try:
            with pytest.raises(Interrupt), mq.transaction() as tx:
                tx.execute(sleep)
        finally:
            heard.set()
            interrupting.result()
            signal.signal(signal.SIGUSR1, before)
        eventually(lambda: not sleeps())
        mq.create_queue("q")
