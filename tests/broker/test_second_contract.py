"""A second HTTP API on the same broker has its own response format and is counted too."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from broker.support import TOKENS, Api
from mqlite.broker import rpc, serve
from mqlite.broker.app import Broker
from mqlite.broker.asgi import TEXT_CONTENT_TYPE
from mqlite.broker.routes import HttpApi, HttpResponse, HttpRoute, ServerCall
from mqlite.embedded import Embedded
from mqlite.embedded.dispatch import dispatch_async
from mqlite.requests.receiving import Stats


async def answer(call: ServerCall, queue: Any) -> HttpResponse:
    found = await dispatch_async(call.core, Stats(queue))
    return HttpResponse(
        202, b"%d" % found.active, TEXT_CONTENT_TYPE, ((b"location", call.path.encode()),)
    )


COUNT = HttpRoute(
    "GET count", "listen", lambda body: json.loads(body or b'"q"'), answer, method="GET"
)
OTHER = HttpApi(
    "/other/",
    [COUNT.label],
    lambda method, path, target: COUNT if path.endswith("/count") else None,
    lambda problem, path: HttpResponse(
        problem.status, b"problem: " + problem.code.encode(), TEXT_CONTENT_TYPE
    ),
)


@pytest.fixture
def url(mq: Embedded, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    both = Broker(mq.core, TOKENS, apis=(rpc.HTTP_API, OTHER))
    monkeypatch.setattr(serve, "asgi", lambda *_, **__: both)
    with serve.serving(mq, tokens=TOKENS) as where:
        yield where


def test_each_contract_has_its_own_response_and_error_format(api: Api) -> None:
    api.send("q", b"x")
    reply = api.request("GET", "/other/count")
    assert (reply.status, reply.raw) == (202, b"1")
    assert reply.headers["location"] == "/other/count"
    for path, status, text in (
        ("/other/count", 404, b"problem: not_found"),
        ("/other/nothing", 404, b"problem: not_found"),
    ):
        reply = api.request("GET", path, b'"nowhere"')
        assert (reply.status, reply.raw) == (status, text)
    assert api.request("POST", "/other/count").raw == b"problem: unimplemented"
    assert Api(api.url, "wrong").request("GET", "/other/count").raw == b"problem: unauthenticated"
    assert api.request("GET", "/another").code == "not_found"


def test_both_are_counted(api: Api) -> None:
    api.request("GET", "/other/count")
    requests = api.ok("Observe")["http"]["requests"]
    counted = {(each["rpc"], each["code"]): each["count"] for each in requests if each["count"]}
    assert counted == {("GET count", "ok"): 1, ("AdminService/CreateQueue", "ok"): 1}
