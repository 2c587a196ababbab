"""Confirms each order.

cd examples
python -m orders.prepare shop.db
mqlite worker orders.mail --db shop.db
"""

import mqlite
from orders.events import OrderPlaced

workers = mqlite.Workers()


@workers.subscriber("orders", "mail", expr='subject == "order.placed"', timeout="1m", update=False)
def confirm(event: OrderPlaced) -> None:
    # A crash right after this call repeats the mail.
    send_mail(event.customer, f"thank you for order {event.order}")


def send_mail(customer: str, text: str) -> None:
    print(f"to {customer}: {text}")
