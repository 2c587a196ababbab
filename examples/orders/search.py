"""A service that is added later, and begins with last week's orders.

cd examples
python -m orders.prepare shop.db
mqlite worker orders.search --db shop.db
"""

import mqlite
from orders.events import OrderPlaced

workers = mqlite.Workers()


@workers.subscriber("orders", "search", expr='subject == "order.placed"', since="7d")
def index(event: OrderPlaced) -> None:
    print(f"indexed order {event.order}")
