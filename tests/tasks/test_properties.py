"""Properties from the app's function, and those that children inherit."""

import pytest

import mqlite
from mqlite import testing


def test_jobs_get_the_apps_properties_and_children_inherit_them():
    request = {"tenant": "a", "user": None}
    app = mqlite.App(":memory:", properties=lambda: request)

    @app.task
    def page() -> None: ...

    @app.task
    def document() -> None:
        own = page.using(properties={"tenant": "b"})
        mqlite.current_task().gather("pages", [page.job(), own.job()])

    with testing.open_app(app):
        parent = document.using(properties={"plan": "free"}).enqueue()
        request["tenant"] = "no request"
        testing.work(app)
        assert [job.properties for job in app.mq.list_jobs(workflow=parent.id)] == [
            {"tenant": tenant, "plan": "free"} for tenant in "baa"
        ]
        for job in app.enqueue_batch([page.job(), mqlite.job("default")]):
            assert job.status().properties == {"tenant": "no request"}
        request["tenant"] = [7]
        with pytest.raises(mqlite.InvalidArgument, match="a value of properties"):
            page.enqueue()


def test_the_option_must_be_a_function():
    with pytest.raises(mqlite.InvalidArgument, match="function"):
        mqlite.App(":memory:", properties={"tenant": "a"})
