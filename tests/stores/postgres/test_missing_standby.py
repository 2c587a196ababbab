"""If commits wait for a synchronous standby, messages say so, and do not advise ending sessions."""

from contextlib import ExitStack

import psycopg
import pytest

import mqlite
from mqlite.cli import main
from mqlite.clock import ManualClock
from mqlite.stores.postgres.locking import blockers
from support.cluster import Cluster
from support.patience import eventually, start

ADVICE = "pg_terminate_backend"


class Site:
    """A server of its own, with a queue `q` and a role `app` that sees no other role's waits."""

    def __init__(self, stack):
        self.server = stack.enter_context(Cluster(fsync="off"))
        self.admin = stack.enter_context(psycopg.connect(self.server.url, autocommit=True))
        self.admin.execute("SET synchronous_commit = local")
        self.mq = stack.enter_context(mqlite.open(self.server.url, clock=ManualClock()))
        self.mq.create_queue("q")
        self.admin.execute("""
            CREATE ROLE app LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO app;
            GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO app""")
        stack.callback(self.require_standbys, "")

    def require_standbys(self, names):
        self.admin.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
        self.admin.execute("SELECT pg_reload_conf()")
        show = "SHOW synchronous_standby_names"
        eventually(lambda: self.admin.execute(show).fetchall() == [(names,)])

    def start_waiting_commit(self):
        """Commits do not wait until the checkpointer has read the setting too."""

        def is_waiting():
            if not sends or sends[-1].done():
                sends.append(start(self.mq.enqueue, "q", "x"))
            return self.admin.execute(
                "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
            ).rowcount

        sends = []
        eventually(is_waiting)
        return sends[-1]

    def warnings(self, options=""):
        with mqlite.open(self.server.url + options, clock=ManualClock(), visit=True) as mq:
            return " ".join(mq.status().warnings)


@pytest.fixture
def site(monkeypatch):
    monkeypatch.setattr(blockers, "LONG_HOLD_S", 0)
    with ExitStack() as stack:
        yield Site(stack)


def test_each_message_names_the_standby(site, monkeypatch, capsys):
    site.require_standbys("away")
    assert "synchronous standby" in site.warnings()  # even before a commit waits
    waiting = site.start_waiting_commit()
    for role in "postgres", "app":
        warnings = site.warnings(f"&user={role}")
        assert "synchronous_standby_names is 'away'" in warnings
        assert ADVICE not in warnings
    main(["doctor", "--db", site.server.url])
    output = "".join(capsys.readouterr())
    assert "synchronous standby" in output
    assert ADVICE not in output
    with pytest.raises(mqlite.Unavailable, match="synchronous standby") as refusal:
        site.mq.delete_queue("q", discard_messages=True)
    assert "end it" not in str(refusal.value)

    # A session whose own commits need no standby still sees those that wait.
    monkeypatch.setattr(blockers, "LONG_COMMIT_S", 0)
    assert "synchronous standby" in site.warnings("&options=-csynchronous_commit%3Dlocal")
    site.require_standbys("")
    waiting.result()
    assert "standby" not in site.warnings()


def test_a_working_standby_changes_no_message(site):
    with Cluster(site.server, cluster_name="second"), psycopg.connect(site.server.url) as holder:
        site.require_standbys("second")
        is_synchronous = "SELECT FROM pg_stat_replication WHERE sync_state = 'sync'"
        eventually(lambda: site.admin.execute(is_synchronous).rowcount)
        sending = start(lambda: [site.mq.enqueue("q", "x") for _ in range(200)])
        mqlite.outbox(holder).enqueue("q", "open")
        for _ in range(3):
            assert ADVICE in (warnings := site.warnings())
            assert "standby" not in warnings + site.warnings("&user=app")
        sending.result()
        holder.rollback()
