"""The layer in a Django project that sets only its BACKEND, in real processes."""

import os
import subprocess
import sys

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from support import postgres
from support.patience import PATIENCE_S

pytestmark = pytest.mark.slow

SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}
LAYER = (
    'CHANNEL_LAYERS = {"default": {"BACKEND": "mqlite.integrations.channels.MqliteChannelLayer"}}'
)
START = """
import asyncio, django
from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from django.db import connection, transaction
django.setup()
layer = get_channel_layer()

async def echo(text, layer=layer):
    channel = await layer.new_channel()
    for each in channel, "named":
        await layer.group_add("room", each)
    await layer.group_send("room", {"text": text})
    assert await layer.receive(channel) == await layer.receive("named") == {"text": text}
"""


def environment():
    return os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}


def write_settings(folder, database, more=""):
    text = f"SECRET_KEY = 'x'\nDATABASES = {{'default': {database}}}\n{LAYER}\n{more}"
    (folder / "settings.py").write_text(text)


def python(folder, *arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, cwd=folder, env=environment(), capture_output=True, text=True, timeout=PATIENCE_S
    )


@pytest.fixture(params=["file", "postgres"])
def database(request):
    if request.param == "file":
        return SQLITE
    name = postgres.fresh_schema().rpartition("=")[2]
    with psycopg.connect(postgres.server(), autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}")
    server = conninfo_to_dict(postgres.server())
    del server["dbname"]
    return {"ENGINE": "django.db.backends.postgresql", "NAME": name, "OPTIONS": server}


IN_ATOMIC = """
with transaction.atomic():
    connection.cursor().execute("CREATE TABLE own (n integer)")
    async_to_sync(echo)("arrives before the commit")
print(*connection.introspection.table_names())
connection.close()
"""


def test_the_first_use_may_be_inside_atomic_and_the_process_exits_cleanly(tmp_path, database):
    write_settings(tmp_path, database)
    done = python(tmp_path, "-c", START + IN_ATOMIC)
    assert (done.returncode, done.stderr) == (0, "")
    assert ("mqlite_broadcasts" in done.stdout) == (database is not SQLITE)
    assert (tmp_path / "site.db.channels").exists() == (database is SQLITE)


def test_a_location_that_names_djangos_file_means_the_second_file(tmp_path):
    config = "CHANNEL_LAYERS['default']['CONFIG'] = {'location': 'mqlite+sqlite:///./site.db'}"
    write_settings(tmp_path, SQLITE, config)
    done = python(tmp_path, "-c", START + IN_ATOMIC)
    assert (done.stdout, done.stderr) == ("own\n", "")
    assert (tmp_path / "site.db.channels").exists()


@pytest.mark.parametrize("when", ["first", "after a use"])
def test_the_layer_works_under_gevent(tmp_path, database, when):
    pytest.importorskip("gevent")
    write_settings(tmp_path, database)
    patch = "from gevent import monkey; monkey.patch_all(ssl=False)\n"
    use = "asyncio.run(echo('hello'))\n"
    send = "async_to_sync(layer.group_send)('empty', {})\n"
    program = patch + START if when == "first" else START + use + patch + send
    done = python(tmp_path, "-c", program + use + "async_to_sync(echo)('from a sync view')")
    assert (done.returncode, done.stderr) == (0, "")


TESTS = """
import gc, threading, time
from django.conf import settings
from django.test import TestCase, override_settings

class Tests(TestCase):
    def test_replaced_layers_release_their_threads(self):
        before = threading.active_count()
        for n in range(10):
            with override_settings(CHANNEL_LAYERS=settings.CHANNEL_LAYERS):
                async_to_sync(echo)(n, get_channel_layer())
        gc.collect()
        while threading.active_count() > before:
            time.sleep(0.02)
"""


def test_a_projects_tests_use_memory(tmp_path, database):
    write_settings(tmp_path, database)
    (tmp_path / "test_site.py").write_text(START + TESTS)
    done = python(tmp_path, "-m", "django", "test", "--noinput")
    assert (done.returncode, "Ran 1 test" in done.stderr) == (0, True), done.stderr
    assert [*tmp_path.glob("*.channels*")] == []


@pytest.mark.parametrize("unsupported", [{}, SQLITE | {"NAME": ":memory:"}])
def test_an_unsupported_database_is_refused_with_the_fix(tmp_path, unsupported):
    write_settings(tmp_path, unsupported)
    error = python(tmp_path, "-c", START + "asyncio.run(echo(''))").stderr.splitlines()[-1]
    assert "ImproperlyConfigured: mqlite's channel layer cannot use DATABASES['default']" in error
    assert "set 'location'" in error
