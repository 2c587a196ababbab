"""Records every event, whatever its type. Run it with `mqlite worker orders.analytics`."""

import mqlite
from orders.database import transaction

SCHEMA = "CREATE TABLE IF NOT EXISTS events (id PRIMARY KEY, subject, body)"

workers = mqlite.Workers()


@workers.subscriber("orders", "analytics", batch=100, batch_per_group=100, batch_wait="1s")
def record(messages: list[mqlite.Delivery]) -> None:
    with transaction("analytics.db", SCHEMA) as database:
        for each in messages:
            on_repeat = "REPLACE" if each.replayed else "IGNORE"
            row = (each.message_id, each.subject, each.text)
            database.execute(f"INSERT OR {on_repeat} INTO events VALUES (?, ?, ?)", row)
