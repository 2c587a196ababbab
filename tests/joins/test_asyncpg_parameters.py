"""Traces and the server's log record a statement's text, so that must not have a message's content."""

import asyncio
from contextlib import ExitStack

import asyncpg
import pytest

import mqlite
from mqlite.stores.postgres.location import parse_location
from support import pooler, postgres

TEXT = "card 4242 '$1' \\ ü"


@pytest.mark.slow
@pytest.mark.parametrize("is_pooled", [False, True])
def test_no_statement_has_a_body_or_property(is_pooled):
    url, statements = postgres.fresh_schema(), []

    class Recording(asyncpg.Connection):
        async def prepare(self, query, **options):
            statements.append(query)
            return await super().prepare(query, **options)

    async def send(place):
        place = {name: place.get(name) for name in ("host", "port", "user")}
        connection = await asyncpg.connect(
            **place, database=database, connection_class=Recording, statement_cache_size=0
        )
        async with connection.transaction():
            outbox = mqlite.outbox(connection, schema=parse_location(url).schema)
            with pytest.raises(mqlite.InvalidArgument):
                await outbox.send("q", "x", subject="\0")
            await outbox.send("q", TEXT, subject=TEXT, properties={"customer": TEXT})
            await outbox.enqueue("q", TEXT, id="card-4242")
        await connection.close()

    with ExitStack() as stack, mqlite.open(url) as mq:
        mq.create_queue("q")
        place = parse_location(
            stack.enter_context(pooler.pooler()) if is_pooled else url
        ).parameters
        database = place.get("dbname")
        asyncio.run(send(place))
        message, job = mq.peek("q")
    assert {message.text, message.subject, message.properties["customer"], job.text} == {TEXT}
    assert statements
    assert not [each for each in statements if "4242" in each or b"4242".hex() in each]
