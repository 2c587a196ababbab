"""`inherit_properties` passes a tenant from a running job or handler to new jobs."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest

import mqlite
from mqlite import testing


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
