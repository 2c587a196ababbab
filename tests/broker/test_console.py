"""How the console's files are served. What they do is tried in `tests/console`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

import mqlite
from broker.support import Api
from broker.test_mount import running
from mqlite.broker.serve import asgi, serving
from mqlite.embedded import Embedded


def linked(page: bytes) -> list[str]:
    return re.findall(r'(?:src|href)="([^"]+)"', page.decode())


def test_the_page_is_never_cached_and_its_assets_are_immutable(shared_url: str) -> None:
    browser = Api(shared_url, None)
    assert browser.request("GET", "/ui").headers["location"] == "ui/"
    page = browser.request("GET", "/ui/")
    assert (page.status, page.headers["cache-control"]) == (200, "no-cache")
    paths = linked(page.raw)
    assert len({path.split("/")[0] for path in paths}) == 1
    total = len(page.raw)
    for path in paths:
        asset = browser.request("GET", f"/ui/{path}")
        assert asset.status == 200
        assert "immutable" in asset.headers["cache-control"]
        assert asset.headers["x-content-type-options"] == "nosniff"
        total += len(asset.raw)
    assert total < 337_000


def test_no_template_string_spans_lines() -> None:
    """The broker removes indentation, which would change such a string."""
    for script in Path(mqlite.__file__).parent.glob("broker/console/static/**/*.js"):
        assert not [line for line in script.read_text("utf-8").splitlines() if line.count("`") % 2]


def test_no_other_page_can_use_it_and_nothing_foreign_runs_in_it(shared_url: str) -> None:
    headers = Api(shared_url, None).request("GET", "/ui/").headers
    policy = dict(
        part.strip().split(" ", 1) for part in headers["content-security-policy"].split(";")
    )
    assert policy["default-src"] == policy["frame-ancestors"] == policy["base-uri"] == "'none'"
    assert policy["script-src"] == policy["style-src"] == "'self'"
    assert policy["require-trusted-types-for"] == "'script'"
    assert headers["referrer-policy"] == "no-referrer"


@pytest.mark.parametrize("path", ["/ui/x/console.css", "/ui/static", "/ui/../ui/", "/ui//"])
def test_other_paths_below_ui_are_not_found(shared_api: Api, path: str) -> None:
    assert shared_api.request("GET", path).status == 404


def test_the_console_can_be_disabled(mq: Embedded) -> None:
    with serving(mq, tokens="off", ui=False) as url:
        assert {Api(url, None).request("GET", path).status for path in ("/ui", "/ui/")} == {404}


def test_the_console_is_served_under_a_prefix(mq: Embedded) -> None:
    with running(Starlette(routes=[Mount("/queue", asgi(mq, tokens="off"))])) as url:
        browser = Api(url, None)
        page = browser.request("GET", "/queue/ui/")
        assert page.status == 200
        assert {
            browser.request("GET", f"/queue/ui/{path}").status for path in linked(page.raw)
        } == {200}


def test_the_link_on_another_site_opens_it(mq: Embedded) -> None:
    """Also where no token is asked for: the page has no data, and what it asks is looked at."""
    clicked = {"Host": "queue.example", "Sec-Fetch-Site": "cross-site"}
    with serving(mq, tokens="off") as url:
        assert Api(url, None).request("GET", "/ui/", headers=clicked).status == 200


@pytest.mark.parametrize(
    ("accept", "ui", "location"),
    [
        ("text/html,application/xhtml+xml,*/*;q=0.8", True, "ui/"),
        ("text/html,application/xhtml+xml,*/*;q=0.8", False, None),
        ("text/html, image/gif, image/jpeg, */*; q=.2", True, None),
        ("*/*", True, None),
    ],
)
def test_only_browsers_are_redirected_from_the_root_to_the_console(
    mq: Embedded, accept: str, ui: bool, location: str | None
) -> None:
    with serving(mq, tokens="off", ui=ui) as url:
        reply = Api(url).request("GET", "/", headers={"Accept": accept})
    assert (reply.status, reply.headers.get("location")) == (302 if location else 200, location)
