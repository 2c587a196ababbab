"""Code that ignores a failed system call does not ignore a signal handler's TimeoutError."""

import os
import signal
import threading
from contextlib import suppress
from itertools import count

import pytest

import mqlite

from .points import Interrupt


@pytest.mark.parametrize("system_call", ["stat", "fstat", "fdatasync"])
def test_a_vacuum_raises_an_interrupt_of_any_file_check(tmp_path, monkeypatch, system_call):
    original = getattr(os, system_call, None) or pytest.skip(f"there is no {system_call} here")
    thread = threading.current_thread()
    calls_left = 0

    def interrupted(*arguments, **options):
        nonlocal calls_left
        if threading.current_thread() is thread:
            calls_left -= 1
            if calls_left == 0:
                raise Interrupt
        return original(*arguments, **options)

    with mqlite.open(tmp_path / "mq.db", clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        mq.vacuum()  # The first call imports modules, and Python's importer ignores any OSError.
        for point in count(1):
            mq.send("q", "x")
            calls_left = point
            with monkeypatch.context() as patch, suppress(Interrupt):
                patch.setattr(os, system_call, interrupted)
                mq.vacuum()
                break
        assert calls_left > 0, f"the interrupt of call {point} was swallowed"
        assert point > 1


@pytest.mark.parametrize("kind", [TimeoutError, RuntimeError])
def test_maintain_raises_the_error_of_a_signal_handler(kind):
    class SignalingClock(mqlite.ManualClock):
        is_armed = False

        def now(self):
            if self.is_armed:
                self.is_armed = False
                signal.raise_signal(signal.SIGINT)
            return super().now()

    def handler(*_):
        raise kind("time is up")

    previous = signal.signal(signal.SIGINT, handler)
    try:
        with mqlite.open(":memory:", clock=(clock := SignalingClock())) as mq:
            clock.is_armed = True
            with pytest.raises(kind, match="time is up"):
                mq.maintain()
            mq.maintain()
    finally:
        signal.signal(signal.SIGINT, previous)
