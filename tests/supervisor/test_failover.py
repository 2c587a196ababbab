"""A running worker follows a failover between two PostgreSQL servers, with default settings."""

import time
from contextlib import closing

import pytest

import mqlite
from support import external, postgres
from support.cluster import Cluster, programs
from support.patience import eventually
from support.relay import Relay

from .conftest import Site


@pytest.mark.realtime
def test_running_jobs_keep_their_leases_when_the_primary_goes_silent(tmp_path):
    if programs() is None:
        external.missing("PostgreSQL")
    with Cluster(fsync="off") as primary, Cluster(primary) as standby, Relay(primary.url) as relay:
        hosts = f"host=127.0.0.1,{standby.folder}&port={relay.port},5432"
        url = f"postgresql:///postgres?user=postgres&{hosts}"
        with mqlite.open(url) as mq, closing(Site(tmp_path, mq, {"MQLITE_DB": url})) as site:
            mq.create_queue("q")
            names = ["a", "b"]
            for name in names:
                site.enqueue("wait", name)
                site.start()
                site.until("began", name)
            leased = "SELECT 1 FROM mqlite_messages WHERE state = 'locked'"
            replica = f"{standby.url}&target_session_attrs=any"
            eventually(lambda: len(postgres.rows(replica, leased)) == 2)

            relay.go_silent(for_good=True)
            began = time.monotonic()
            time.sleep(9)
            standby.promote()
            site.enqueue("wait", "after")
            time.sleep(max(began + 31 - time.monotonic(), 0))  # An unrenewed lease has now expired.
            site.open(*names, "after")

            assert [site.finished(each).state for each in (*names, "after")] == ["completed"] * 3
            assert sorted(site.names("began")) == ["a", "after", "b"]
            assert mq.examine() == []
