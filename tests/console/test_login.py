"""The console inside an application that has its own login, with a session cookie."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator

import pytest
import uvicorn
from playwright.sync_api import Browser

import mqlite
from console.tab import Tab
from mqlite.embedded import Embedded
from support.patience import PATIENCE_S


@pytest.fixture
def sites(mq: Embedded) -> Iterator[list[str]]:
    """Without the cookie, a request is redirected to the login page. The second port is another
    origin, to which browsers still send the cookie."""
    console = mqlite.asgi(mq, tokens="off")

    async def application(scope, receive, send):
        if b"session=staff" in dict(scope["headers"]).get(b"cookie", b""):
            if scope["path"] != "/blank":
                return await console(scope, receive, send)
            status, headers = 200, [(b"content-type", b"text/html")]
        else:
            status, headers = 302, [(b"location", b"/login")]
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body"})

    server = uvicorn.Server(uvicorn.Config(application, lifespan="off", log_config=None, ws="none"))
    address = "127.0.0.1", 0
    with socket.create_server(address) as one, socket.create_server(address) as other:
        thread = threading.Thread(target=server.run, args=([one, other],), daemon=True)
        thread.start()
        try:
            yield [f"http://127.0.0.1:{each.getsockname()[1]}" for each in (one, other)]
        finally:
            server.should_exit = True
            thread.join(PATIENCE_S)


def test_a_logged_in_user_can_use_the_console_and_another_site_cannot(
    chromium: Browser, mq: Embedded, sites: list[str]
) -> None:
    mq.create_queue("invoices")
    site, other = sites
    with chromium.new_context() as context:
        context.add_cookies([{"name": "session", "value": "staff", "url": site}])
        tab = Tab(context.new_page(), site)
        tab.go("#/queues")
        tab.see("invoices")

        foreign = context.new_page()
        foreign.goto(f"{other}/blank")
        with foreign.expect_response(lambda response: "PauseQueue" in response.url) as refused:
            foreign.evaluate(
                """(url) => fetch(url, {method: "POST", mode: "no-cors", credentials: "include",
                    body: '{"name": "invoices"}'}).catch(() => {})""",
                f"{site}/mqlite.v1.AdminService/PauseQueue",
            )
        assert refused.value.status == 403
        assert not mq.list_queues()[0].paused
        foreign.close()

        context.clear_cookies()
        tab.renew()
        tab.see("Reload the page to log in again.")
