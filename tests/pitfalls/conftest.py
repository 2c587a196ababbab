import pytest

import mqlite
from mqlite import testing


@pytest.fixture
def mq():
    with testing.open_memory() as mq:
        yield mq


@pytest.fixture
def app(mq):
    app = mqlite.App()
    with testing.open_app(app, mq):
        yield app
