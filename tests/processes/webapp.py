"""A web application that opens its queue, and uses it, when a server imports it.

`PATCH` says when it lets gevent patch: before it imports mqlite, before it opens the queue, or after
it has used the queue.
"""

import atexit
import os
import signal
import socket
import sqlite3
import sys
import threading
import time
from contextlib import closing
from pathlib import Path


def patch(moment):
    if os.environ.get("PATCH") == moment:
        from gevent import monkey

        monkey.patch_all()


patch("before_import")
import mqlite  # noqa: E402

DATABASE = os.environ["DATABASE"]
if DATABASE.startswith("http"):
    mqlite.connect(DATABASE).close()
    patch("before_open")
    mq = mqlite.connect(DATABASE)
else:
    mqlite.open(DATABASE).close()  # loads the store's modules, and its driver
    patch("before_open")
    mq = mqlite.open(DATABASE)


def send(name):
    mq.send("sent", name)
    return name


def enqueue(name):
    return mq.enqueue("idle", json=name, id=name).id


def result(name):
    return mq.wait_job(mq.enqueue("jobs", json=name), timeout=30)


def receive(name):
    mq.create_queue(name)
    mq.send(name, name, delay="50ms")
    [message] = mq.receive(name, wait=20)
    message.complete()
    return message.body.decode()


def call(name):
    return mq.call("echo", name, timeout=30)


def publish(name):
    mq.publish("topic", name, wait=False)
    return name


def transaction(name):
    with mq.transaction() as tx:
        tx.send("sent", name)
        time.sleep(0.01)  # other greenlets run while it is open
    return name


def outbox(name):
    if DATABASE.startswith("postgresql"):
        import psycopg

        url, _, schema = DATABASE.partition("&schema=")
        with psycopg.connect(url) as connection:
            mqlite.outbox(connection, schema=schema).send("sent", name)
    else:
        with closing(sqlite3.connect(DATABASE, timeout=30)) as connection:
            mqlite.configure(connection)
            with connection:
                mqlite.outbox(connection).send("sent", name)
    return name


def begin_send(name):
    """While the database is locked: only the sender waits."""
    sender = threading.Thread(target=send, args=[name])
    sender.start()
    time.sleep(0.1)
    return name if sender.is_alive() else "the send has ended"


def pid(_):
    return str(os.getpid())


def application(environ, respond):
    action, name = environ["PATH_INFO"][1:].split("/")
    answer = globals()[action](name).encode()
    respond("200 OK", [("Content-Length", str(len(answer)))])
    return [answer]


IMPORTER = os.getpid()
mq.stats("sent")
for action in (enqueue, result, receive, call, publish):
    name = f"import-{action.__name__}-{IMPORTER}"
    assert action(name) == name
mq.send("held")
[held] = mq.receive("held", wait=20)
patch("after_open")
if "uwsgi" in sys.modules or ("gunicorn" in sys.modules and os.environ["PATCH"]):
    # These masters must run nothing periodic.
    periodic = {f"mqlite-{name}" for name in ("maintenance", "watch", "wakeups", "publisher")}
    assert not periodic & {thread.name for thread in threading.enumerate()}


@atexit.register
def use_after_the_children():
    if os.getpid() == IMPORTER:
        held.complete()
        Path("importer").write_text(call("unharmed"))


if __name__ == "__main__":  # gevent's own server, which does not fork
    import gevent
    from gevent.pywsgi import WSGIServer

    listener = socket.socket(fileno=int(sys.argv[1]))
    listener.setblocking(False)
    server = WSGIServer(listener, application, log=None)
    gevent.signal_handler(signal.SIGTERM, server.stop)
    server.serve_forever()
