"""A batch of concurrent sends is split only for an application's lock, and not for a busy group.

`test_bystanders.py` shows that the callers of a split batch do not wait for each other.
"""

import asyncio
from contextlib import AsyncExitStack, ExitStack, contextmanager
from threading import Event
from types import SimpleNamespace

import psycopg
import pytest

import mqlite
from mqlite.clock import ManualClock
from support import cluster, postgres
from support.patience import PATIENCE_S, eventually, start
from support.pooler import pooler

pytestmark = pytest.mark.realtime
TOKEN = "mqk_busy"
GROUPS = [f"parcel {number}" for number in range(256)]
"""One message for each fills a request of the async client."""


class Site:
    """A topic `scans` with two subscriptions, and a queue `changes`."""

    def __init__(self, url, stack):
        self.url, self._stack = url, stack
        self.schema = url.rpartition("schema=")[2]
        # Without maintenance, the rows of used locks stay.
        self.mq = stack.enter_context(mqlite.open(url, clock=ManualClock()))
        self.mq.create_queue("changes", dedup_window="1h")
        for name in "billing", "tracking":
            self.mq.subscribe("scans", name)
        self.broker = stack.enter_context(self.mq.serving(tokens=[TOKEN]))

    def connect(self, **options):
        """Returns an application's connection."""
        server = self.url.rpartition("schema=")[0].rstrip("&?")
        connection = psycopg.connect(server, prepare_threshold=None, **options)
        self._stack.callback(connection.close)
        return connection

    def hold(self, groups, connection=None, queue="scans"):
        connection = connection or self.connect()
        messages = [mqlite.message("own", group_id=group) for group in groups]
        mqlite.outbox(connection, schema=self.schema).send_batch(queue, messages)
        return connection

    def slow_down_inserts(self):
        """Makes each transaction outlast a batch's first try for a lock."""
        self.connect(autocommit=True).execute(f"""
            CREATE FUNCTION {self.schema}.pause() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN PERFORM pg_sleep(0.15); RETURN NULL; END';
            CREATE TRIGGER pause AFTER INSERT ON {self.schema}.mqlite_messages
                EXECUTE FUNCTION {self.schema}.pause()""")

    def transactions(self):
        """How many have stored the calls' messages."""
        sql = "SELECT count(DISTINCT xmin::text) FROM mqlite_messages WHERE body = ?"
        return postgres.rows(self.url, sql, b"call")[0][0]

    def client(self, **options):
        return mqlite.AsyncClient(self.broker, token=TOKEN, **options)

    def wait_for_a_waiter(self):
        eventually(lambda: postgres.rows(self.url, "SELECT 1 FROM pg_locks WHERE NOT granted"))


@pytest.fixture
def site(request):
    with ExitStack() as stack:
        url = postgres.fresh_schema()
        if getattr(request, "param", "") == "pooled":
            url = f"{stack.enter_context(pooler())}schema={url.rpartition('=')[2]}"
        yield Site(url, stack)


def publish(mq, groups):
    return [asyncio.ensure_future(mq.publish("scans", "call", group_id=each)) for each in groups]


def publish_from_four_clients(site, groups):
    async def main():
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(site.client()) for _ in range(4)]
            await asyncio.gather(*(call for mq in clients for call in publish(mq, groups)))

    asyncio.run(main())


@pytest.mark.parametrize("site", ["direct", "pooled"], indirect=True)
def test_batches_that_wait_only_for_each_other_stay_whole(site):
    site.slow_down_inserts()
    publish_from_four_clients(site, GROUPS * 4)
    assert site.transactions() == 16
    assert site.mq.stats("billing").total == 4096


def test_they_stay_whole_next_to_a_large_transaction_for_other_groups(site):
    site.mq.publish_batch("scans", [mqlite.publication(group_id=group) for group in GROUPS])
    site.slow_down_inserts()
    site.hold([f"customer {number}" for number in range(3000)], queue="changes")
    publish_from_four_clients(site, GROUPS * 2)
    assert site.transactions() == 8


def test_the_batches_of_async_handles_stay_whole(site):
    async def main():
        async with AsyncExitStack() as stack:
            # Background work would open connections, and each new one empties the cache of names.
            # The sends would then look up their queue one by one, and never form a whole batch.
            opened = [await mqlite.open_async(site.url, clock=ManualClock()) for _ in range(4)]
            handles = [await stack.enter_async_context(each) for each in opened]
            await asyncio.gather(*(mq.send("changes", "first") for mq in handles))
            site.slow_down_inserts()
            await asyncio.gather(
                *(
                    mq.send("changes", "call", group_id=g, message_id=f"{n} {g}")
                    for n, mq in enumerate(handles)
                    for g in GROUPS[:60]
                )
            )

    asyncio.run(main())
    assert site.transactions() == 4


@pytest.mark.parametrize("table", ["mqlite_catalog", "mqlite_locks", "mqlite_messages"])
def test_a_batch_waits_for_a_locked_table_as_a_whole(site, table):
    async def main():
        async with site.client() as mq:
            calls = publish(mq, GROUPS)
            await asyncio.to_thread(site.wait_for_a_waiter)
            await asyncio.sleep(0.7)
            own.commit()
            await asyncio.gather(*calls)

    own = site.connect()
    own.execute(f"LOCK TABLE {site.schema}.{table} IN EXCLUSIVE MODE")
    asyncio.run(main())
    assert site.transactions() == 1


def test_a_table_that_stays_locked_fails_a_batch_in_one_request(site, caplog):
    async def main():
        async with site.client() as mq:
            return await asyncio.gather(*publish(mq, GROUPS), return_exceptions=True)

    site.connect().execute(f"LOCK TABLE {site.schema}.mqlite_messages IN EXCLUSIVE MODE")
    errors = asyncio.run(main())
    assert {error.reason for error in errors} == {"database_locked"}
    eventually(lambda: "status=503 topic=scans n=256" in caplog.text)


def check_that_only_the_first_group_waits(site, own):
    """Returns how many transactions have stored the other groups."""

    async def main():
        async with site.client() as mq:
            held, *others = publish(mq, GROUPS)
            await asyncio.gather(*others)
            count = site.transactions()
            assert not held.done()
            own.rollback()
            await held
            return count

    return asyncio.run(main())


@pytest.mark.parametrize("site", ["direct", "pooled"], indirect=True)
@pytest.mark.parametrize("is_group_new", [True, False])
@pytest.mark.parametrize("holder", ["outbox", "savepoint", "function"])
def test_the_messages_that_need_no_held_key_stay_together(site, holder, is_group_new):
    if not is_group_new:
        site.mq.publish_batch("scans", [mqlite.publication(group_id=group) for group in GROUPS])
    own = site.connect()
    if holder == "function":
        own.execute(f"SELECT {site.schema}.mqlite_send('scans', 'own', group_id => %s)", GROUPS[:1])
    elif holder == "savepoint":
        own.execute("SAVEPOINT work")
        site.hold(GROUPS[:1], own).execute("RELEASE work")
    else:
        site.hold(GROUPS[:1], own)
    # A new group can share its bucket with the held one, and then gets a transaction of its own.
    assert check_that_only_the_first_group_waits(site, own) <= (6 if is_group_new else 1)


@pytest.mark.parametrize("is_group_new", [True, False])
def test_a_prepared_transaction_counts_as_an_application(is_group_new):
    with cluster.Cluster(fsync="off", max_prepared_transactions=1) as server, ExitStack() as stack:
        site = Site(f"{server.url}&schema=prepared", stack)
        if not is_group_new:
            site.mq.publish_batch("scans", [mqlite.publication(group_id=each) for each in GROUPS])
        own = site.connect()
        own.tpc_begin("order")
        site.hold(GROUPS[:1], own).tpc_prepare()
        prepared = SimpleNamespace(rollback=own.tpc_rollback)
        assert check_that_only_the_first_group_waits(site, prepared) <= (6 if is_group_new else 1)


def test_an_application_that_waits_for_another_holds_the_keys_that_it_has_locked_so_far(site):
    """Its statement has not yet taken the legacy locks that would show those keys."""
    site.mq.publish_batch("scans", [mqlite.publication(group_id=each) for each in GROUPS])
    first, second = site.connect(), site.connect()
    rows = f"SELECT count(*) FROM (SELECT FROM {site.schema}.mqlite_locks FOR UPDATE SKIP LOCKED) AS free"
    observer = site.connect(autocommit=True)
    [(row_count,)] = observer.execute(rows)
    site.hold(GROUPS[:1], first)
    waiting = start(site.hold, GROUPS[:32], second)
    site.wait_for_a_waiter()
    [(free_count,)] = observer.execute(rows)
    assert row_count - free_count > 2  # The second has locked some groups before it met the first.

    async def main():
        async with site.client() as mq:
            calls = publish(mq, GROUPS)
            await asyncio.gather(*calls[32:])
            count = site.transactions()
            first.rollback()
            await asyncio.to_thread(waiting.result)
            second.rollback()
            await asyncio.gather(*calls)
            return count

    assert asyncio.run(main()) == 1


def test_a_call_that_waits_for_an_application_holds_its_keys_like_one(site):
    site.mq.publish_batch("scans", [mqlite.publication(group_id=each) for each in GROUPS])
    own = site.hold(GROUPS[:1])
    batch = [mqlite.publication(group_id=each) for each in GROUPS[:32]]
    waiting = start(site.mq.publish_batch, "scans", batch)
    site.wait_for_a_waiter()

    async def main():
        async with site.client() as mq:
            # This batch needs only the keys of the waiting call, and not the application's.
            calls = publish(mq, GROUPS[1:])
            await asyncio.gather(*calls[31:])
            own.rollback()
            await asyncio.gather(*calls)

    asyncio.run(main())
    # The call would have timed out if the other groups had waited until the batch's deadline.
    assert len(waiting.result()) == 32


def test_a_lock_that_shows_no_holder_splits_the_batch_at_its_deadline(site):
    site.mq.publish("scans", group_id=GROUPS[0])
    own = site.connect()
    own.execute(f"SELECT FROM {site.schema}.mqlite_locks FOR UPDATE")
    assert check_that_only_the_first_group_waits(site, own) == len(GROUPS) - 1


def test_a_role_that_may_not_see_the_locks_splits_the_batch(site):
    role, admin = f"{site.schema}_app", site.connect(autocommit=True)
    admin.execute(f"""
        CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA {site.schema} TO {role};
        GRANT ALL ON ALL TABLES IN SCHEMA {site.schema} TO {role};
        GRANT ALL ON ALL SEQUENCES IN SCHEMA {site.schema} TO {role};
        REVOKE SELECT ON pg_locks FROM PUBLIC""")
    try:
        with (
            mqlite.open(f"{site.url}&user={role}") as mq,
            mq.serving(tokens=[TOKEN]) as site.broker,
        ):
            count = check_that_only_the_first_group_waits(site, site.hold(GROUPS[:1]))
    finally:
        admin.execute("GRANT SELECT ON pg_locks TO PUBLIC")
    assert count == len(GROUPS) - 1


def test_a_waiting_batch_is_split_when_an_application_takes_one_of_its_groups(site):
    async def main():
        async with site.client() as mq:
            held, *others = publish(mq, GROUPS)
            await asyncio.to_thread(site.wait_for_a_waiter)
            site.hold(GROUPS[:1], own)
            blocker.rollback()
            await asyncio.gather(*others)
            await asyncio.to_thread(site.hold, GROUPS[1:], own)
            own.commit()
            await held

    site.mq.publish("scans", group_id=GROUPS[-1])
    own, blocker = site.connect(), site.connect()
    # This lock shows no holder, so the batch waits for it as for one of mqlite's own.
    blocker.execute(f"SELECT FROM {site.schema}.mqlite_locks FOR UPDATE")
    asyncio.run(main())
    assert site.transactions() <= 8


@contextmanager
def importing(site, groups, chunks):
    """Holds the groups in transactions of 3.5 s, with no pause between them."""
    is_holding, connection = Event(), site.connect()

    def run():
        for _ in range(chunks):
            site.hold(groups, connection)
            is_holding.set()
            connection.execute("SELECT pg_sleep(3.5)")
            connection.commit()

    importer = start(run)
    assert is_holding.wait(PATIENCE_S)
    yield
    importer.result()


def test_sends_next_to_an_import_succeed_although_they_need_several_commits(site):
    async def main():
        # The requests queue in the broker for longer than this timeout.
        async with site.client(timeout=6) as mq:
            await asyncio.gather(*publish(mq, GROUPS[:100]))

    with importing(site, GROUPS[:100], chunks=3):
        asyncio.run(main())
    assert site.mq.stats("billing").total == 400
