"""`task_queue` gives each test an empty queue, and `database` rolls back all that it commits."""

import pytest
from shop.db import Session, engine
from shop.tasks import app

pytest_plugins = ["mqlite.testing.fixtures"]


@pytest.fixture
def mqlite_app():
    return app


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
async def database():
    async with engine.connect() as connection:
        transaction = await connection.begin()
        Session.configure(bind=connection, join_transaction_mode="create_savepoint")
        yield
        await transaction.rollback()
    await engine.dispose()  # its connections belong to this test's event loop
