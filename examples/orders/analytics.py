"""Records every event, whatever its type.

cd examples
python -m orders.prepare shop.db
mqlite worker orders.analytics --db shop.db
"""

import mqlite
from orders.database import transaction

SCHEMA = "CREATE TABLE IF NOT EXISTS events (id PRIMARY KEY, subject, body)"

workers = mqlite.Workers()


@workers.subscriber("orders", "analytics", batch=100, batch_per_group=100, batch_wait="1s")
def record(messages: list[mqlite.Delivery]) -> None:
    with transaction("analytics.db", SCHEMA) as database:
        for each in messages:
            on_repeat = "REPLACE" if each.replayed else "IGNORE"
            key = each.message_id or each.seq_number  # `send` gives a message no id
            row = (key, each.subject, each.body.decode(errors="backslashreplace"))
            database.execute(f"INSERT OR {on_repeat} INTO events VALUES (?, ?, ?)", row)
