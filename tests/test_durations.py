"""Durations do not depend on the application's decimal context."""

from __future__ import annotations

import decimal
import subprocess
import sys
from datetime import timedelta

import pytest

from mqlite.cli.config.schema import HttpSection, rules_by_key
from mqlite.durations import format_duration, parse_duration, to_ms
from mqlite.errors import InvalidArgument
from support.patience import PATIENCE_S

CONTEXTS = {
    "default": decimal.Context(),
    "short": decimal.Context(prec=2, rounding=decimal.ROUND_UP),
    "narrow": decimal.Context(Emax=2, Emin=-2),
    "trapping": decimal.Context(prec=1, traps=[*decimal.DefaultContext.traps]),
}


@pytest.mark.parametrize("name", CONTEXTS)
def test_the_threads_context_is_neither_used_nor_changed(name: str) -> None:
    with decimal.localcontext(CONTEXTS[name]) as context:
        for value in ("2m5.25s", "0:02:05.25", "PT125.25S", 125.25, timedelta(seconds=125.25)):
            assert to_ms(value, "delay") == 125_250
        assert to_ms("1ns", "delay") == 1
        assert parse_duration("-7d") == -604_800_000
        assert format_duration(125_000) == "125s"
        assert rules_by_key(HttpSection)["shutdown"].parse("2m5.25s") == 125.25
        with pytest.raises(InvalidArgument, match="too long"):
            to_ms(1e300, "delay")
        assert decimal.getcontext() is context
        assert not any(context.flags.values())


PROGRAM = """
import decimal
decimal.DefaultContext.prec = decimal.DefaultContext.Emax = 1
decimal.DefaultContext.traps[decimal.Inexact] = True
decimal.setcontext(decimal.Context())
from mqlite.wire.blockqueue.notation import parse_duration_ms
assert parse_duration_ms("2562047h", "delay") == 2_562_047 * 3_600_000
"""


@pytest.mark.costly
def test_a_context_that_is_set_before_the_import_has_no_effect() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=PATIENCE_S)
