"""docs/http.md against the broker: its paths, fields, settings and errors."""

from __future__ import annotations

import json
import os
import re
import subprocess
from typing import Any

import pytest

from mqlite import errors, testing
from mqlite.broker.rpc_openapi import openapi_json
from mqlite.requests.settings import ConfigFields
from mqlite.requests.settling import Abandon, Reject, Settlement
from mqlite.types.jobs import Limit, OutJob
from mqlite.types.keys import AccessKey
from mqlite.types.messages import PeekedMessage
from mqlite.wire.contract import RPC_BY_PATH
from support import external
from support.patience import eventually

from . import pages

PAGE = "docs/http.md"
LISTED_BY_NAME = [
    f"/mqlite.v1.{service}/{method}"
    for row in pages.rows(pages.section(PAGE, "Other operations").partition("\nThese return")[0])
    for service, methods in zip(("QueueService", "AdminService"), row[1:], strict=True)
    for method in pages.quoted(methods)
]
INTERNAL = {
    kind: pages.quoted(names)
    for kind, names in pages.rows(pages.section(PAGE, "Used only by mqlite"))
}
LISTED_BY_NAME += [
    f"/mqlite.v1.{service}/{method}"
    for service in ("QueueService", "AdminService")
    for method in INTERNAL[service]
]


def documented() -> dict[str, tuple[list[str], list[str]]]:
    """The request and response fields of every path; "as X" stands for those of X."""
    table: dict[str, tuple[list[str], list[str]]] = {}
    for service in ("QueueService", "AdminService", "AuthService"):
        for method, request, answer in pages.rows(pages.section(PAGE, service)):
            fields = pages.quoted(request)
            if request.startswith("as "):
                name = request.removeprefix("as ")
                fields = table[f"/mqlite.v1.{service}/{name}"][0]
            table[f"/mqlite.v1.{service}/{pages.quoted(method)[0]}"] = fields, pages.quoted(answer)
    return table


def test_every_route_is_documented_and_no_other() -> None:
    assert sorted([*documented(), *LISTED_BY_NAME]) == sorted(RPC_BY_PATH)


def test_the_openapi_document_has_the_fields_that_the_page_leaves_to_it() -> None:
    document = json.loads(openapi_json())

    def fields(body: Any) -> set[str]:
        name = body["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2]
        return set(document["components"]["schemas"][name]["properties"])

    for path, rpc in RPC_BY_PATH.items():
        operation = document["paths"][path]["post"]
        assert fields(operation["requestBody"]) == {*rpc.request_type.__struct_encode_fields__}
        assert fields(operation["responses"]["200"]) == {
            *rpc.response_type.__struct_encode_fields__
        }


def test_every_path_of_the_page_exists() -> None:
    named = set(re.findall(r"/mqlite\.v1\.\w+/\w+", pages.text(PAGE)))
    named |= {
        f"/mqlite.v1.{name}"
        for name in re.findall(
            r"(?<!mqlite\.v1\.)\b((?:Queue|Admin|Auth)Service/\w+)", pages.text(PAGE)
        )
    }
    assert named <= set(RPC_BY_PATH)


MATTERS: dict[type, set[str]] = {
    Abandon: {"delay_ms", "snooze", "error"},
    Reject: {"dead_letter_reason", "dead_letter_description"},
}
"""The fields of a settlement besides its lease. Every settlement accepts all of them."""
OF_OTHERS = set().union(*MATTERS.values())


@pytest.mark.parametrize("path", documented())
def test_request_fields(path: str) -> None:
    request = RPC_BY_PATH[path].request_type
    ignored = OF_OTHERS - MATTERS.get(request, set()) if issubclass(request, Settlement) else set()
    ignored |= {*INTERNAL["request fields"]}
    expected = [name for name in request.__struct_fields__ if name not in ignored]
    assert documented()[path][0] == expected


@pytest.mark.parametrize("path", documented())
def test_response_fields(path: str) -> None:
    answer = [name for name in documented()[path][1] if name != "{}"]
    fields = {*RPC_BY_PATH[path].response_type.__struct_encode_fields__}
    assert not answer or sorted(answer) == sorted(fields - {*INTERNAL["response fields"]})


@pytest.mark.parametrize(
    ("title", "fields"),
    [
        ("Messages", (*PeekedMessage.__struct_fields__, "ttl_ms")),
        ("Settings", ConfigFields.__struct_fields__),
    ],
)
def test_tables_of_fields(title: str, fields: tuple[str, ...]) -> None:
    table = pages.rows(pages.section(PAGE, title))
    assert sorted(name for row in table for name in pages.quoted(row[0])) == sorted(fields)


def test_fields_of_a_key() -> None:
    described = re.search(r"A key is (.*?);", pages.section(PAGE, "AuthService"), re.DOTALL)
    assert described is not None
    assert pages.quoted(described[1]) == list(AccessKey.__struct_fields__)


def test_fields_of_a_new_job() -> None:
    named = pages.quoted(pages.section(PAGE, "Jobs"))
    assert {name for kind in (OutJob, Limit) for name in kind.__struct_fields__} <= {*named}


def test_the_error_table_lists_every_error() -> None:
    table = {
        (int(row[0]), pages.quoted(row[1])[0]) for row in pages.rows(pages.section(PAGE, "Errors"))
    }
    kinds = [kind for kind in vars(errors).values() if isinstance(kind, type)]
    assert table == {
        (kind.status, kind.code) for kind in kinds if issubclass(kind, errors.MqliteError)
    } | {(409, errors.SUBSCRIPTION_NOT_EMPTY)}


HANDLER = """
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

let calls = 0;

export async function handle(body) {
  while (!existsSync("go")) await sleep(10);
  if (++calls === 1) throw new Error(`cannot ship ${body}`);
}
"""


@pytest.mark.slow
def test_the_consumer_loop_renews_abandons_with_a_delay_and_completes(tmp_path) -> None:
    [program] = re.findall(r"^```js\n(.*?)^```$", pages.text(PAGE), re.MULTILINE | re.DOTALL)
    (tmp_path / "consumer.mjs").write_text(program)
    (tmp_path / "handler.mjs").write_text(HANDLER)
    command = [external.program("node"), "consumer.mjs"]
    with testing.open_memory() as mq, mq.serving(tokens=["mqk_docs"]) as url:
        mq.create_queue("orders", lock_duration="300ms")
        number = mq.send("orders", "order 7")
        environment = {**os.environ, "MQLITE_ENDPOINT": url, "MQLITE_TOKEN": "mqk_docs"}
        with subprocess.Popen(command, cwd=tmp_path, env=environment) as consumer:
            try:
                for _ in range(4):  # The handler outlasts its first lease.
                    eventually(lambda: mq.peek("orders")[0].locked_until_ms == mq.clock.now() + 300)
                    testing.later(mq, "200ms")
                (tmp_path / "go").touch()
                eventually(lambda: mq.stats("orders").scheduled == 1)
                [waiting] = mq.peek("orders")
                assert (waiting.delivery_count, waiting.visible_at_ms) == (1, mq.clock.now() + 2000)
                [failure] = mq.failures("orders", number)
                assert failure.error == "Error: cannot ship order 7"
                testing.later(mq, "2s")
                eventually(lambda: not mq.peek("orders"))
            finally:
                consumer.kill()
