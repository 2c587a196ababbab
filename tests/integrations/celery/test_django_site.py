"""A Django site keeps Celery's queues in its own SQLite file, and sets up nothing for that."""

import pytest

from .test_by_url import python

pytestmark = pytest.mark.slow

SITE = """
import sqlite3
from contextlib import closing, suppress
import django
from django.conf import settings
from celery import Celery

URL = "mqlite+sqlite:///{queue}"
app = Celery(broker=URL, backend=URL)
settings.configure(DATABASES=dict(default=dict(ENGINE="django.db.backends.sqlite3", NAME="site.db")))
django.setup()
from django.db import connection, transaction

def sql(text):
    with connection.cursor() as cursor:
        return cursor.execute(text).fetchall()

def is_locked():
    with closing(sqlite3.connect("site.db", timeout=0)) as other:
        try:
            other.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:
            return True
    return False
"""


@pytest.mark.parametrize("queue", ["site.db", "jobs.db"])
def test_no_commit_comes_between_the_read_and_the_write_of_a_block(tmp_path, queue):
    site = SITE.format(queue=queue)
    python(tmp_path, "-c", site + "sql('CREATE TABLE t (n)'); app.send_task('t')")
    program = """
with transaction.atomic():
    sql("SELECT * FROM t")
    print(is_locked())
    sql("INSERT INTO t VALUES (1)")
"""
    assert python(tmp_path, "-c", site + program) == f"{queue == 'site.db'}\n"


def test_a_block_that_holds_the_lock_sends_in_its_transaction(tmp_path):
    program = """
import mqlite
sql("CREATE TABLE t (n)")
app.send_task("outside")
with transaction.atomic():
    app.send_task("before the first query")
    sql("SELECT * FROM t")
    app.send_task("after a read")
    sql("INSERT INTO t VALUES (1)")
    result = app.send_task("after a write")
    app.backend.store_result("1", 42, "SUCCESS")
    with suppress(KeyError), transaction.atomic():
        app.send_task("rolled back")
        raise KeyError
    try:
        result.get()
    except mqlite.InTransaction as error:
        print(error)
with mqlite.open("site.db") as mq:
    print([message.subject for message in mq.peek("celery")], app.AsyncResult("1").get())
"""
    error, sent = python(tmp_path, "-c", SITE.format(queue="site.db") + program).splitlines()
    assert "wait for it after the block" in error
    assert sent == "['outside', 'before the first query', 'after a read', 'after a write'] 42"


def test_a_block_that_holds_the_lock_can_read_the_backlog(tmp_path):
    program = """
with transaction.atomic():
    sql("CREATE TABLE t (n)")
    app.send_task("t")
    client = app.connection_for_read().channel().client
    print(client.ping(), client.llen("celery"), len(client.lrange("celery", 0, -1)))
"""
    site = SITE.format(queue="site.db")
    python(tmp_path, "-c", site + "app.send_task('t')")
    assert python(tmp_path, "-c", site + program) == "True 2 2\n"


REPLACE_SQLITE = """
import sqlite3, sys, types
other = sys.modules["sqlite3"] = types.ModuleType("pysqlite3")
vars(other).update({k: v for k, v in vars(sqlite3).items() if not k.startswith(("SQLITE_", "__"))})
"""


def test_a_site_with_another_broker_loads_only_the_entry_points(tmp_path):
    site = SITE.replace("broker=URL, backend=URL", "broker='memory://'")
    program = """
import celery.bin.celery
sql("SELECT 1")
assert not app.configured
app.send_task("t")
connection.close()
print(sql("PRAGMA journal_mode"), sum(name.startswith("mqlite") for name in sys.modules))
"""
    assert python(tmp_path, "-c", REPLACE_SQLITE + site + program) == "[('delete',)] 4\n"


def test_a_replaced_sqlite3_is_refused_by_name_only_for_a_file(tmp_path):
    program = """
import mqlite, mqlite.stores.libsql.store, mqlite.integrations.django.database
try:
    mqlite.open("jobs.db")
except mqlite.InvalidArgument as error:
    print(error)
"""
    assert "with pysqlite3" in python(tmp_path, "-c", REPLACE_SQLITE + program)
    assert not [*tmp_path.iterdir()]
