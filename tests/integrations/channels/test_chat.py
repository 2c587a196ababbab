"""The guide's chat in a real browser, on two processes of daphne and two of uvicorn."""

import re
import subprocess
import sys
from contextlib import ExitStack
from socket import socket

import pytest
from playwright.sync_api import expect, sync_playwright

from docs import pages
from support.external import free_port, libraries, program
from support.patience import PATIENCE_S, eventually

from .test_sites import database, environment, python, write_settings

__all__ = ["database"]
pytestmark = pytest.mark.slow

PAGE = """
<form><input></form><ul></ul>
<script>
  const socket = new WebSocket(`ws://${location.host}/ws/${location.hash.slice(1)}`);
  const input = document.querySelector("input");
  input.disabled = true;
  socket.onopen = () => input.disabled = false;
  socket.onmessage = (event) => document.querySelector("ul").append(
    Object.assign(document.createElement("li"), { textContent: JSON.parse(event.data) }));
  input.form.onsubmit = (event) => {
    event.preventDefault();
    socket.send(JSON.stringify(input.value));
  };
</script>
"""
WEB = f"""
from channels.routing import ProtocolTypeRouter, URLRouter
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path
from chat import Chat, announce

def view(request):
    announce("tea", "from a view")
    return HttpResponse()

urlpatterns = [path("", lambda request: HttpResponse({PAGE!r})), path("announce", view)]
sockets = URLRouter([path("ws/<slug:room>", Chat.as_asgi())])
app = ProtocolTypeRouter(dict(http=get_asgi_application(), websocket=sockets))
"""
# daphne drops a handshake after 5 s. On a busy machine, the first one can need longer to create the tables.
DAPHNE = ["daphne", "-v", "0", "--websocket_connect_timeout", str(int(PATIENCE_S))]
SERVERS = [DAPHNE, ["uvicorn", "--log-level", "error"]] * 2


def is_listening(port):
    with socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_pages_on_four_servers_share_a_room(tmp_path, database):
    blocks = re.findall(r"(?s)```python\n# (\w+\.py)\n(.*?)```", pages.text("docs/channels.md"))
    guide = dict(blocks)
    more = f"ROOT_URLCONF, ALLOWED_HOSTS = 'web', ['*']\ndel CHANNEL_LAYERS\n{guide['settings.py']}"
    write_settings(tmp_path, database, more)
    (tmp_path / "chat.py").write_text(guide["chat.py"])
    (tmp_path / "web.py").write_text(WEB)
    chromium, limit_ms = program("chromium"), PATIENCE_S * 1000
    with ExitStack() as stack:
        ports = [free_port() for _ in SERVERS]
        for server, port in zip(SERVERS, ports, strict=True):
            command = [sys.executable, "-m", *server, "--port", str(port), "web:app"]
            process = subprocess.Popen(command, cwd=tmp_path, env=environment())
            stack.callback(stack.enter_context(process).kill)
        browser = stack.enter_context(sync_playwright()).chromium.launch(
            executable_path=chromium, args=["--no-sandbox"], env=libraries()
        )
        context = browser.new_context()
        context.set_default_timeout(limit_ms)

        def enter(port, room):
            eventually(lambda: is_listening(port))
            page = context.new_page()
            page.goto(f"http://127.0.0.1:{port}/#{room}")
            expect(page.locator("input")).to_be_enabled(timeout=limit_ms)
            return page

        def write(page, text):
            page.fill("input", text)
            page.press("input", "Enter")

        def check(tabs, texts):
            for page in tabs:
                expect(page.locator("li")).to_have_text(texts, timeout=limit_ms)

        tabs, outsider = [enter(port, "tea") for port in ports], enter(ports[0], "coffee")
        texts = [f"Grüße from {port}" for port in ports]
        for count, page in enumerate(tabs, 1):
            write(page, texts[count - 1])
            check([page], texts[:count])
        newcomer = enter(ports[1], "tea")
        assert context.request.get(f"http://127.0.0.1:{ports[0]}/announce").ok
        script = python(tmp_path, "-c", "import chat; chat.announce('tea', 'from a script')")
        assert (script.returncode, script.stderr) == (0, "")
        check(tabs, [*texts, "from a view", "from a script"])
        check([newcomer], ["from a view", "from a script"])
        write(outsider, "alone")
        check([outsider], ["alone"])
