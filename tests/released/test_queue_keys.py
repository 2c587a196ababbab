"""A broker of 0.5.0 refuses a key for named queues, and neither widens nor damages it."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

import mqlite
from released import test_additions
from released.test_rollback import is_listening, source_of
from support.external import free_port
from support.patience import eventually

pytestmark = pytest.mark.slow
ADMINISTRATOR = "mqk_administrator"

url = test_additions.url


@contextmanager
def old_broker(database, folder):
    port = free_port()
    command = [sys.executable, "-m", "mqlite", "serve", "--addr", f"127.0.0.1:{port}"]
    variables = {
        "PYTHONPATH": str(source_of("0.5.0")),
        "MQLITE_DB": database,
        "MQLITE_TOKENS": ADMINISTRATOR,
    }
    with subprocess.Popen(command, cwd=folder, env=os.environ | variables) as process:
        try:
            eventually(lambda: is_listening(port))
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()


def create(mq, queues):
    return mq.create_key(mqlite.generate_key_id(), name="k", permissions=["send"], queues=queues)


def send(endpoint, created, queue="orders"):
    with mqlite.connect(endpoint, token=created.token) as client:
        return client.send(queue)


def test_the_previous_broker_refuses_the_key_and_can_revoke_it(url, tmp_path):
    with mqlite.open(url) as mq:
        mq.create_queue("orders")
        kept, revoked, ordinary = create(mq, ["orders"]), create(mq, ["orders"]), create(mq, None)

    with (
        old_broker(url, tmp_path) as endpoint,
        mqlite.connect(endpoint, token=ADMINISTRATOR) as old,
    ):
        assert old.broker_status().version == "0.5.0"
        assert send(endpoint, ordinary) > 0
        with pytest.raises(mqlite.Unauthenticated):
            send(endpoint, kept)
        for queues in (["orders"], []):
            with pytest.raises(mqlite.Unsupported, match="queues"):
                create(old, queues)
        assert len(old.list_keys().keys) == 3
        old.revoke_key(revoked.key.id)
        created_by_old = create(old, None)

    with mqlite.open(url) as mq, mq.serving(tokens=[ADMINISTRATOR]) as endpoint:
        assert kept.key in mq.list_keys().keys
        assert send(endpoint, kept) > 0
        assert send(endpoint, created_by_old) > 0
        with pytest.raises(mqlite.PermissionDenied):
            send(endpoint, kept, "other")
        with pytest.raises(mqlite.Unauthenticated):
            send(endpoint, revoked)
