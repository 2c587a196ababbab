"""Without authentication, the broker refuses requests from pages of other sites."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

import mqlite
from broker.support import TOKEN, Api, exchange, path_of
from mqlite.broker.crossorigin import normalize_allowed_host
from mqlite.broker.serve import serving
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from mqlite.errors import InvalidArgument

FRIEND = "https://console.example"
SEND = b'{"queue":"q","messages":[{"body":"eA=="}]}'
PATHS = [path_of("Send"), path_of("Receive"), path_of("ListQueues"), "/", "/healthz", "/nope"]


@pytest.fixture(scope="module")
def queue() -> Iterator[Embedded]:
    with mqlite.open(":memory:", clock=ManualClock()) as mq:
        mq.create_queue("q")
        mq.send("q", b"secret")
        yield mq


@pytest.fixture(scope="module")
def url(queue: Embedded) -> Iterator[str]:
    with serving(queue, tokens="off", cors=FRIEND, allowed_hosts=["Queue.Example."]) as where:
        yield where


def post(url: str, path: str, *lines: str, version: str = "1.1") -> tuple[int, bytes]:
    """Status and body of the answer to a POST with these header lines and no others that say
    who asks."""
    lines = (
        f"POST {path} HTTP/{version}",
        "Content-Type: text/plain",
        f"Content-Length: {len(SEND)}",
        "Connection: close",
        *lines,
    )
    head, _, body = exchange(url, "\r\n".join(lines).encode() + b"\r\n\r\n" + SEND).partition(
        b"\r\n\r\n"
    )
    return int(head.split()[1]), body


@pytest.mark.parametrize(
    "lines",
    [
        ("Host: 127.0.0.1:6754",),
        ("Host: 127.0.0.1",),
        ("Host: localhost:8080",),  # a port that is mapped to ours
        ("Host: LocalHost.",),
        ("Host: [::1]:6754",),
        ("Host: 10.0.3.7:6754",),  # a probe
        ("Host: [fd00::7]",),
        ("Host: queue.example:6754",),
        ("Host: QUEUE.example",),
        ("Host:",),
        ("Host: mqlite:6754",),  # a service or a machine
        ("Host: mqlite.jobs.svc.cluster.local:6754",),
        ("Host: host.docker.internal:6754",),
        ("Host: localhost:6754", "Origin: http://localhost:6754", "Sec-Fetch-Site: same-origin"),
        ("Host: queue.example", "Origin: https://queue.example"),  # behind a proxy with TLS
        ("Host: 127.0.0.1", "Origin: https://queue.example", "Sec-Fetch-Site: same-origin"),
        ("Host: localhost:6754", "Sec-Fetch-Site: none"),
        ("Host: localhost:6754", f"Origin: {FRIEND}", "Sec-Fetch-Site: cross-site"),
    ],
)
def test_tools_own_pages_and_allowed_ones_are_let_in(url: str, lines: tuple[str, ...]) -> None:
    assert post(url, path_of("Send"), *lines)[0] == 200


def test_a_request_without_a_host_header_is_allowed(url: str) -> None:
    assert post(url, path_of("Send"), version="1.0")[0] == 200


@pytest.mark.parametrize(
    ("lines", "named"),
    [
        (("Host: evil.example:6754",), "Host"),
        (("Host: evil.example", "Origin: http://evil.example", "Sec-Fetch-Site: none"), "Host"),
        (("Host: localhost.evil.example",), "Host"),
        (("Host: 127.0.0.1.evil.example",), "Host"),
        (("Host: evil.example:127.0.0.1",), "Host"),
        (("Host: evil.example", f"Origin: {FRIEND}"), "Host"),
        (("Host: sub.queue.example",), "Host"),
        (("Host: :6754",), "Host"),
        (("Host: mqlite:6754", "Origin: http://mqlite:6754"), "Host"),
        (("Host: box.local", "Sec-Fetch-Site: same-origin"), "Host"),
        (("Host: localhost:6754", "Origin: http://evil.example"), "Origin"),
        (("Host: localhost:6754", "Origin: null"), "Origin"),
        (
            ("Host: 127.0.0.1", "Origin: http://evil.example", "Sec-Fetch-Site: same-origin"),
            "Origin",
        ),
        (
            ("Host: 127.0.0.1", "Origin: https://queue.example", "Sec-Fetch-Site: same-site"),
            "Origin",
        ),
        (("Host: localhost:6754", "Origin: http://localhost:3000"), "Origin"),
        (("Host: localhost:6754", "Origin: http://127.0.0.1:6754"), "Origin"),
        (("Host: localhost:6754", f"Origin: {FRIEND}.evil.example"), "Origin"),
        (("Host: localhost:6754", "Sec-Fetch-Site: cross-site"), "Sec-Fetch-Site"),
        (("Host: localhost:6754", "Sec-Fetch-Site: same-site"), "Sec-Fetch-Site"),
        (
            # A page that came without TLS, on the way to the one that has it.
            ("Host: queue.example", "Origin: http://queue.example", "Sec-Fetch-Site: cross-site"),
            "Sec-Fetch-Site",
        ),
    ],
)
def test_requests_from_other_sites_are_refused_on_every_path(
    queue: Embedded, url: str, lines: tuple[str, ...], named: str
) -> None:
    before = queue.stats("q")
    for path in PATHS:
        status, body = post(url, path, *lines)
        told = json.loads(body)
        assert (status, told["code"]) == (403, "permission_denied")
        assert told["message"].startswith(f"the {named} header is ")
        setting = "MQLITE_ALLOWED_HOSTS" if named == "Host" else "MQLITE_CORS"
        assert setting in told["message"]
    assert queue.stats("q") == before


@pytest.mark.parametrize("host", ["e" * 5000, f"[{'::' * 5000}]"])
def test_an_overlong_host_is_refused_and_not_echoed_in_full(url: str, host: str) -> None:
    status, body = post(url, "/", f"Host: {host}")
    assert (status, len(body) < 500) == (403, True)


def test_a_wildcard_host_does_not_allow_foreign_origins(mq: Embedded) -> None:
    with serving(mq, tokens="off", allowed_hosts=["*"]) as url:
        assert post(url, "/", "Host: whatever.example")[0] == 200
        assert post(url, "/", "Host: a.example", "Origin: http://b.example")[0] == 403


def test_pages_of_every_site_can_be_allowed(mq: Embedded) -> None:
    with serving(mq, tokens="off", cors="*") as url:
        asked = ("Host: localhost", "Origin: http://b.example", "Sec-Fetch-Site: cross-site")
        assert post(url, "/", *asked)[0] == 200
        assert post(url, "/", "Host: localhost", "Sec-Fetch-Site: cross-site")[0] == 200


def test_a_token_is_enough(mq: Embedded) -> None:
    foreign = ("Host: evil.example", "Origin: http://evil.example", "Sec-Fetch-Site: cross-site")
    with serving(mq, tokens=[TOKEN]) as url:
        asked = (*foreign, f"Authorization: Bearer {TOKEN}")
        assert post(url, path_of("ListQueues"), *asked)[0] == 200
        assert post(url, "/healthz", *foreign)[0] == 200


def test_a_refusal_is_counted_as_a_request_and_not_as_a_login(url: str) -> None:
    assert post(url, path_of("Stats"), "Host: evil.example")[0] == 403
    http = Api(url, None).ok("Observe")["http"]
    assert not any(counted["count"] for counted in http["authentication"])
    counts = {(one["rpc"], one["code"]): one["count"] for one in http["requests"]}
    assert counts["QueueService/Stats", "permission_denied"] == 1


@pytest.mark.parametrize(
    "name", ["", " ", "http://queue.example", "queue.example:6754", "*.example", "a b", "é", 5]
)
def test_an_invalid_allowed_host_is_refused(name: str) -> None:
    with pytest.raises(InvalidArgument, match="allowed_hosts takes host names"):
        normalize_allowed_host(name)


@pytest.mark.parametrize(
    ("lines", "status"),
    [
        (b"Accept-Language: en-US", b"403"),
        (b"Accept-Language:", b"403"),
        (b"Accept-Language: *\r\nSec-Fetch-Mode: cors", b"200"),
        (b"Accept: */*", b"200"),
    ],
    ids=["a page", "a page that hides", "Node.js", "curl"],
)
def test_a_page_cannot_read_by_a_name_of_the_local_network(
    url: str, lines: bytes, status: bytes
) -> None:
    """Any neighbour can announce one, first with its own address and then with ours."""
    sent = b"GET /v1/topics HTTP/1.1\r\nHost: evil.local\r\nConnection: close\r\n%s\r\n\r\n"
    assert exchange(url, sent % lines).split()[1] == status


def test_any_origin_does_not_include_requests_with_a_cookie(queue: Embedded) -> None:
    lines = "Host: localhost", f"Origin: {FRIEND}", "Sec-Fetch-Site: cross-site"
    with queue.serving(tokens="off", cors="*") as url:
        assert post(url, path_of("Send"), *lines)[0] == 200
        assert post(url, path_of("Send"), *lines, "Cookie: session=staff")[0] == 403
