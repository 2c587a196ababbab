"""Chooses the tests of the contract that `.ci/run` also runs on PostgreSQL and over HTTP.

`make landing` runs one case of every test in these two ways, with this pytest plugin. The plugin
records what each case *reaches*: the statements that it sends to PostgreSQL, or the fields of its
HTTP requests and responses. It keeps a small set of cases that together reach everything, and
writes the other tests to `left_to_full.txt`. That file lists what is left out, so that a new test
runs in both ways until the next `make landing`.
"""

import json
import re
from contextlib import suppress

import pytest

from mqlite.client.call import ClientCall
from mqlite.stores.postgres.pipeline import PipelineSender, QuerySender

_VARYING = re.compile(r"test_\d+_\d+|\b\d+\b|/\*.*?\*/")
"""Matches the schemas, numbers and comments that differ between uses of one statement or field."""
_USERS_DATA = {"properties", "kwargs", "result", "value", "type_notes", "known", "counts"}
"""The keys within these fields are not part of the protocol."""

_reached = set()
_reached_by_case = {}


def pytest_configure(config):
    patches = pytest.MonkeyPatch()
    config.add_cleanup(patches.undo)

    def record(owner, name, describe):
        method = getattr(owner, name)

        def call(*arguments, **options):
            result = method(*arguments, **options)
            _reached.update(describe(result, *arguments))
            return result

        patches.setattr(owner, name, call)

    record(PipelineSender, "add", lambda _, sender, query: _statement(query.sql))
    record(PipelineSender, "add_many", lambda _, sender, sql, rows: _statement(sql))
    record(QuerySender, "query_alone", lambda _, sender, sql, values: _statement(sql))
    record(ClientCall, "encode_request", lambda body, call, *_: _fields(call, "request", body))
    record(ClientCall, "decode_result", lambda _, call, body, time: _fields(call, "response", body))


def _statement(sql):
    return [_VARYING.sub("", sql)]


def _fields(call, part, body):
    with suppress(ValueError, RecursionError):
        return [*_paths(f"{call.rpc.name} {part}", json.loads(body))]
    return []


def _paths(path, value):
    yield _VARYING.sub("", path)
    if isinstance(value, list):
        for each in value:
            yield from _paths(path, each)
    elif isinstance(value, dict) and path.rpartition(".")[2] not in _USERS_DATA:
        for name, each in value.items():
            yield from _paths(f"{path}.{name}", each)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    items[:] = _tiers(config).landing_candidates(items)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when == "call" and not report.skipped:
        report.way, report.reached = item.callspec.params["way"], [*_reached]
    if call.when == "teardown":
        _reached.clear()
    return report


def pytest_runtest_logreport(report):
    if hasattr(report, "reached"):
        test = report.nodeid.partition("[")[0].rpartition("/")[2]
        _reached_by_case[test, report.way] = {(report.way, each) for each in report.reached}


def pytest_terminal_summary(terminalreporter, exitstatus):
    if exitstatus != pytest.ExitCode.OK or hasattr(terminalreporter.config, "workerinput"):
        return
    left = dict(sorted(_reached_by_case.items()))
    missing = set().union(*left.values())
    total = len(missing)
    while missing:
        missing -= left.pop(max(left, key=lambda case: len(left[case] & missing)))
    _tiers(terminalreporter.config).write_left_to_full(left)
    kept = len(_reached_by_case) - len(left)
    terminalreporter.write_line(f"{kept} of {len(_reached_by_case)} cases reach {total} items")


def _tiers(config):
    """pytest loads that plugin after this one, and refuses one that is already imported."""
    return config.pluginmanager.get_plugin("support.tiers")
