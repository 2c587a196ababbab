"""`inherit_properties` passes a tenant from a running job or handler to new jobs."""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import copy_context

import pytest

import mqlite
from mqlite import testing
from mqlite.embedded.shared_jobs import tasks_with_shared_jobs
from support import insight


@pytest.fixture
def mq():
    with testing.open_memory() as mq:
        yield mq


def test_jobs_inherit_unless_they_have_a_value(mq):
    app = mqlite.App(mq, inherit_properties=["tenant"], properties=lambda: {"tenant": "default"})
    mail = app.task(lambda: None, name="mail")

    @app.task(name="order")
    async def order():
        await mail.using(id="plain").aenqueue()
        await mail.using(id="explicit", properties={"tenant": "beta"}).aenqueue()
        await app.aenqueue_batch([mqlite.job("default", id="batch", delay="1h")])

    order.using(properties={"tenant": "acme", "other": "x"}).enqueue()
    with testing.open_app(app, mq, raise_errors=True):
        testing.work(app)
    mail.using(id="afterwards").enqueue()
    expected = {"plain": "acme", "explicit": "beta", "batch": "acme", "afterwards": "default"}
    for id_, tenant in expected.items():
        assert mq.get_job(id_).properties == {"tenant": tenant}


def test_a_batch_passes_on_what_its_messages_share(mq):
    mail = mqlite.App(mq, inherit_properties=["tenant", "region"]).task(lambda: None, name="mail")
    mq.workers.subscriber("orders", "q", batch=2)(lambda messages: mail.enqueue())
    mq.workers.prepare(mq)
    for tenant in "ab":
        mq.publish("orders", properties={"tenant": tenant, "region": "eu"})
    with pytest.warns(UserWarning, match="differ in the property 'tenant'"):
        testing.work(mq)
    assert [job.properties for job in mq.list_jobs()] == [{"region": "eu"}]


@pytest.mark.parametrize("names", ["tenant", [""], [1], ["mqlite.parent"]])
def test_wrong_names_are_refused(names):
    with pytest.raises(mqlite.InvalidArgument, match="inherit_properties"):
        mqlite.App(inherit_properties=names)


def test_a_thread_without_the_context_is_told_how_to_inherit(mq, caplog):
    app = mqlite.App(mq, inherit_properties=["tenant"])
    mail = app.task(lambda: None, name="mail")

    @app.task(name="mail_in_threads")
    def mail_in_threads():
        with ThreadPoolExecutor(1) as pool:
            pool.submit(copy_context().run, mail.using(id="copied").enqueue).result()
            pool.submit(mail.using(properties={"tenant": "beta"}).enqueue).result()
            assert "does not inherit" not in caplog.text
            for _ in range(2):
                pool.submit(mail.enqueue).result()

    mail_in_threads.using(properties={"tenant": "acme"}).enqueue()
    with testing.open_app(app, mq, raise_errors=True):
        testing.work(app)
    assert mq.get_job("copied").properties == {"tenant": "acme"}
    assert caplog.text.count("does not inherit the property 'tenant'") == 1


def declare_rebuild(app, **options):
    rebuild = app.task(lambda: None, name="rebuild", unique="index", **options)
    return lambda tenant, **more: rebuild.using(properties={"tenant": tenant, **more})


def warns_of_tenant():
    return pytest.warns(UserWarning, match="differ in the property 'tenant' share one unique job")


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("options", [{}, {"debounce": "1m"}, {"keep_arguments": False}])
def test_a_duplicate_of_a_paused_tenants_job_warns(tmp_path, options):
    with closing(mqlite.App(tmp_path / "q.db", inherit_properties=["tenant"])) as app:
        rebuild = declare_rebuild(app, **options)
        for tenant in "abc":  # A debounce gives the job each caller's value.
            app.mq.pause_property("tenant", tenant)
        with warns_of_tenant():
            app.enqueue_batch(rebuild(tenant).job() for tenant in "aba")
        assert rebuild("a", request="not inherited").enqueue().duplicate
        with warns_of_tenant():
            assert rebuild("b").enqueue().duplicate
        with warns_of_tenant():
            asyncio.run(rebuild("c").aenqueue())
        with warns_of_tenant():
            asyncio.run(app.aenqueue_batch([rebuild(None).job()]))
        if "debounce" in options:
            # The job has no tenant now, and this call moves it into a pause.
            with warns_of_tenant():
                rebuild("a").enqueue()
        with closing(sqlite3.connect(tmp_path / "q.db")) as connection, warns_of_tenant():
            connection.execute("BEGIN IMMEDIATE")
            asyncio.run(rebuild("d").using(on=connection).aenqueue())
        assert declare_rebuild(mqlite.App(app.mq))("e").enqueue().duplicate


@pytest.mark.costly
@pytest.mark.filterwarnings("error")
def test_a_broker_compares_properties_only_for_a_key_that_may_read_them(mq):
    def enqueue_with(*permissions):
        key = mq.create_key(mqlite.generate_key_id(), name="web", permissions=permissions)
        with closing(mqlite.App(url, token=key.token, inherit_properties=["tenant"])) as app:
            assert declare_rebuild(app)("b").enqueue().duplicate

    declare_rebuild(mqlite.App(mq))("a").enqueue()
    mq.pause_property("tenant", "a")
    with mq.serving(tokens=["admin-token-0123456789"]) as url:
        enqueue_with("send")
        with warns_of_tenant():
            enqueue_with("send", "listen")


@pytest.mark.filterwarnings("error")
def test_request_ids_in_an_applications_transaction_neither_warn_nor_log(tmp_path, caplog):
    tasks_with_shared_jobs.reset()
    with (
        closing(mqlite.App(tmp_path / "q.db", inherit_properties=["request"])) as app,
        closing(sqlite3.connect(tmp_path / "q.db")) as connection,
    ):
        rebuild = declare_rebuild(app)
        rebuild("a", request="first").enqueue()
        connection.execute("BEGIN IMMEDIATE")
        for number in range(20):
            assert rebuild("a", request=number).using(on=connection).enqueue().duplicate
    assert "share one unique job" not in caplog.text


def test_only_differing_values_cost_a_lookup_of_pauses(mq):
    rebuild = declare_rebuild(mqlite.App(mq, inherit_properties=["tenant"]))
    rebuild("a").enqueue()
    insight.record_statements(mq.core.store, statements := [])
    rebuild("a").enqueue()
    same = len(statements)
    rebuild("b").enqueue()
    assert len(statements) == 2 * same + 1


def test_none_leaves_a_property_out_except_for_a_child(mq):
    defaults = {"tenant": "default", "region": None}
    app = mqlite.App(mq, inherit_properties=["tenant", "region"], properties=lambda: defaults)
    shared = app.task(lambda: None, name="shared").using(properties={"tenant": None})

    @app.task(name="upload")
    def upload():
        shared.using(priority=1).enqueue()
        app.enqueue_batch(mqlite.chain(shared.job(), shared.job()))
        with pytest.raises(mqlite.InvalidArgument, match="none can be None"):
            mqlite.current_task().gather("children", [shared.job()])

    with testing.open_app(app, mq, raise_errors=True):
        upload.using(properties={"tenant": "a", "region": "eu"}).enqueue().result()
    assert [job.properties for job in mq.list_jobs(task="shared")] == [{"region": "eu"}] * 3
