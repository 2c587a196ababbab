"""Code that ignores a failed system call does not ignore a signal handler's TimeoutError."""

import os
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
