"""The guide's Django site runs without Redis, with a worker, beat and daphne, on either database."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, suppress
from http.cookiejar import CookieJar
from pathlib import Path
from socket import socket
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import psutil
import pytest
from psycopg.conninfo import conninfo_to_dict
from websockets.sync.client import connect

from support.external import free_port
from support.patience import PATIENCE_S, eventually, lines

from . import pages
from .projects import new_database

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="Celery's prefork pool needs Unix"),
]

PAGE = "docs/without-redis.md"

# The site has these files before it follows the guide.
SITE = {
    "manage.py": """
from django.core.management import execute_from_command_line
execute_from_command_line()
""",
    "shop/__init__.py": "from .celery import app",
    "shop/celery.py": """
from celery import Celery
app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
""",
    "shop/settings.py": """
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "x", ["127.0.0.1"], "shop.web"
CELERY_WORKER_CONCURRENCY = 2
INSTALLED_APPS = ["django.contrib.sessions", "shop"]
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
""",
    "shop/tasks.py": """
from asgiref.sync import async_to_sync
from celery import shared_task
from channels.layers import get_channel_layer
from django.core.cache import cache

@shared_task
def ship(article):
    cache.set("shipped", article)
    async_to_sync(get_channel_layer().group_send)("news", {"type": "show", "text": article})
    return f"shipped {article}"
""",
    "shop/web.py": """
from django.core.asgi import get_asgi_application
http = get_asgi_application()

from channels.generic.websocket import AsyncWebsocketConsumer
from channels.routing import ProtocolTypeRouter
from django.contrib.sessions.models import Session
from django.core.cache import cache
from django.http import JsonResponse
from django.urls import path
from .tasks import ship

class News(AsyncWebsocketConsumer):
    groups = ["news"]

    async def show(self, event):
        await self.send(event["text"])

def order(request, article):
    request.session["task"] = ship.delay(article).id
    return JsonResponse({})

def status(request):
    result = ship.AsyncResult(request.session["task"]).get()
    return JsonResponse({"result": result, "cached": cache.get("shipped")})

def expire(request):
    request.session.set_expiry(-1)
    return JsonResponse({})

urlpatterns = [
    path("order/<article>", order),
    path("status", status),
    path("expire", expire),
    path("sessions", lambda request: JsonResponse({"count": Session.objects.count()})),
]
application = ProtocolTypeRouter({"http": http, "websocket": News.as_asgi()})
""",
    # This module hides the real package, and also records an import whose error is caught.
    "redis.py": """
import sys
with open("redis-imports", "a") as file:
    print(sys.orig_argv, file=file)
raise ImportError("this site has no Redis")
""",
}


@pytest.fixture(params=["file", "postgres"])
def database(request, tmp_path):
    """Yields the URL of a database, and its entry in `DATABASES`."""
    if request.param == "file":
        path = str(tmp_path / "site.db")
        yield f"sqlite:///{path}", {"ENGINE": "django.db.backends.sqlite3", "NAME": path}
        return
    with new_database() as url:
        options = conninfo_to_dict(url)
        name = options.pop("dbname")
        yield url, {"ENGINE": "django.db.backends.postgresql", "NAME": name, "OPTIONS": options}


def write_site(folder, database):
    files = dict(SITE)
    for name, code in re.findall(r"(?s)```python\n# (\S+\.py)\n(.*?)```", pages.text(PAGE)):
        files[name] += code
    files["shop/settings.py"] += f"DATABASES = {{'default': {database}}}\n"
    files["shop/settings.py"] += "CELERY_BEAT_SCHEDULE['sessions']['schedule'] = 0.5\n"
    (folder / "shop").mkdir()
    for name, code in files.items():
        (folder / name).write_text(code)


def kill_with_children(process):
    # The worker dies first, because it would replace a dead child.
    for each in (process, *psutil.Process(process.pid).children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            each.kill()


def is_listening(port):
    with socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_the_site_works_and_no_process_imports_redis(tmp_path, database):
    url, entry = database
    write_site(tmp_path, entry)
    environment = os.environ | {
        "DATABASE_URL": url,
        "DJANGO_SETTINGS_MODULE": "shop.settings",
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": str(tmp_path),
    }
    place = {"cwd": tmp_path, "env": environment}
    port = free_port()
    browser = build_opener(HTTPCookieProcessor(CookieJar()), ProxyHandler({}))

    def get(path):
        with browser.open(f"http://127.0.0.1:{port}/{path}", timeout=PATIENCE_S) as response:
            return json.load(response)

    with ExitStack() as stack:
        # By default, daphne drops a handshake that takes 5 seconds, as it can on a busy machine.
        daphne = (
            f"daphne -p {port} --websocket_connect_timeout {PATIENCE_S:.0f} shop.web:application"
        )
        for command in [*next(pages.shell(PAGE)), daphne]:
            if command.startswith("python manage.py"):
                subprocess.run(command.split(), check=True, timeout=PATIENCE_S, **place)
            else:
                process = stack.enter_context(subprocess.Popen(command.split(), **place))
                stack.callback(kill_with_children, process)
        eventually(lambda: is_listening(port))

        with connect(f"ws://127.0.0.1:{port}/", open_timeout=PATIENCE_S, proxy=None) as news:
            get("order/book")
            assert news.recv(PATIENCE_S) == "book"
        assert get("status") == {"result": "shipped book", "cached": "book"}

        # Only the guide's periodic task deletes a session.
        assert get("sessions") == {"count": 1}
        get("expire")
        eventually(lambda: get("sessions") == {"count": 0})

    assert lines(tmp_path / "redis-imports") == []
    subprocess.run(["python", "-c", "import kombu.transport.redis"], capture_output=True, **place)
    assert lines(tmp_path / "redis-imports"), "the test cannot see an import of redis"
