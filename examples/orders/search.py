"""A service that is added later, and begins with last week's orders: `mqlite worker orders.search`."""

import mqlite
from orders.events import OrderPlaced

workers = mqlite.Workers()


@workers.subscriber("orders", "search", expr='subject == "order.placed"', since="7d")
def index(event: OrderPlaced) -> None:
    print(f"indexed order {event.order}")
