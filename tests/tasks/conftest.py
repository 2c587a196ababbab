import pytest

import mqlite
from mqlite import testing


@pytest.fixture
def app():
    """An app on a queue in memory; time stands still."""
    app = mqlite.App()
    with testing.open_app(app) as mq:
        yield app
        assert mq.examine() == []
