"""No test gives a successful wait less than `PATIENCE_S`, which a busy machine could exceed.

If the limit is what a test checks, that test is marked `realtime`.
"""

import ast
from pathlib import Path

import pytest

from support.patience import PATIENCE_S

TESTS = Path(__file__).parent
# The functions and methods that wait in real time, each with the position of its limit among the arguments.
WAITS = {
    **dict.fromkeys([".result", ".exception", ".wait", ".join", ".timeout", ".settimeout"], 0),
    **dict.fromkeys(["eventually", ".wait_for", ".communicate"], 1),
    **dict.fromkeys([".urlopen", "urlopen", ".HTTPConnection", "HTTPConnection"], 2),
}


def short_limits(node):
    """Yields the syntax node of each such limit. A wait of under a second is a pause or a poll."""
    if isinstance(node, ast.With) and "pytest.raises(Timeout" in ast.unparse(node.items):
        return
    if isinstance(node, ast.FunctionDef) and "mark.realtime" in ast.unparse(node.decorator_list):
        return
    if isinstance(node, ast.Call):
        name = f".{node.func.attr}" if hasattr(node.func, "attr") else getattr(node.func, "id", "")
        position = WAITS.get(name)
        if position is not None:
            named = [each.value for each in node.keywords if each.arg in ("timeout", "within_s")]
            for limit in node.args[position : position + 1] + named:
                seconds = getattr(limit, "value", None)
                if isinstance(seconds, int | float) and 1 <= seconds < PATIENCE_S:
                    yield limit
    for child in ast.iter_child_nodes(node):
        yield from short_limits(child)


@pytest.mark.costly
def test_no_successful_wait_has_a_short_limit():
    found = [
        f"{path.relative_to(TESTS)}:{limit.lineno}"
        for path in TESTS.rglob("*.py")
        for limit in short_limits(ast.parse(path.read_bytes()))
    ]
    assert found == [], "use PATIENCE_S, or mark the test `realtime`"


@pytest.mark.parametrize(
    ("code", "limits"),
    [
        ("call.result(10); eventually(done, within_s=5); process.wait(60)", [10, 5]),
        ("with pytest.raises(TimeoutError): call.result(1)", []),
        ("@pytest.mark.realtime\ndef test_it(): call.result(10)", []),
    ],
)
def test_short_limits_are_found(code, limits):
    assert [each.value for each in short_limits(ast.parse(code))] == limits
