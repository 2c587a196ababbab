import pytest

import mqlite
from contract.ways import World
from mqlite import testing
from mqlite.testing.inline import InlineRunner


@pytest.fixture
def app():
    """An app on a queue in memory; time stands still."""
    app = mqlite.App()
    with testing.open_app(app) as mq:
        yield app
        assert mq.examine() == []


@pytest.fixture(
    params=[
        "sync",
        *(pytest.param(each, marks=pytest.mark.slow) for each in ("http", "postgres", "libsql")),
    ]
)
def stored_app(request, tmp_path, monkeypatch):
    """The same on each store, and with a worker that connects to a broker."""
    world, app = World(request.param, tmp_path / "queue.db", reuse_schema=True), mqlite.App()
    if request.param == "http":
        monkeypatch.setattr(
            testing.apps, "InlineRunner", lambda _, handler, __: InlineRunner(world.mq, handler)
        )
    try:
        with testing.open_app(app, world.handle) as mq:
            yield app
            assert mq.examine() == []
    finally:
        world.close()
        world.end()
