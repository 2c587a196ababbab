"""Programs that were written for a release keep working: the surface may grow but not shrink."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

import mqlite
from mqlite.requests.reruns import RerunJob
from mqlite.wire import codec
from released import surface


@pytest.mark.costly
def test_nothing_released_is_gone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert surface.breaks(surface.load(), surface.describe()) == []


def released(queue, /, body, wait=5, *, delay=0): ...
def extended(name, /, body="", wait=5, ttl=0, *, delay=0, priority=0): ...
def renamed(queue, /, text, wait=5, *, delay=0): ...
def reordered(queue, /, body, delay=0, wait=5): ...
def redefined(queue, /, body, wait=6, *, delay=0): ...
def demanding(queue, /, body, wait=5, *, delay): ...


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (extended, []),
        (renamed, ["call send: lost 1:body", "call send: lost body"]),
        (reordered, ["call send: lost 2:wait"]),
        (redefined, ["call send: lost wait=5"]),
        (demanding, ["required by send: gained delay"]),
        (None, ["call send: is gone", "required by send: is gone"]),
    ],
)
def test_additions_pass_and_removals_fail(function: object, expected: list[str]) -> None:
    before, after = (dict(surface.describe_object("send", each)) for each in (released, function))
    assert surface.breaks(before, after) == expected


def test_a_subclass_overrides_establish_with_its_released_signature(tmp_path):
    class Logged(mqlite.Workers):
        def establish(self, mq):
            calls.append(mq)
            yield from super().establish(mq)

    calls, workers = [], Logged()
    workers.subscriber("orders", "billing")(lambda message: None)
    with mqlite.open(tmp_path / "mq.db") as mq, workers.background(mq):
        workers.prepare(mq)
        assert (len(calls), mq.stats("billing").active) == (2, 0)


def test_an_unknown_field_is_named_even_behind_a_raw_value():
    body = b'{"kwargs": {"a": 1}, "of_a_later_release": 1}'
    with pytest.raises(mqlite.InvalidArgument, match="unknown field `of_a_later_release`"):
        codec.decode(msgspec.json.Decoder(RerunJob), body)
