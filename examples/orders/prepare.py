"""Creates the topic and subscriptions before the first order.

cd examples
python -m orders.prepare shop.db

The argument can also be PostgreSQL's URL, or a broker's with a `manage` key in MQLITE_TOKEN.
"""

import os
import sys

import mqlite
from orders import analytics, billing, mail


def prepare(mq: mqlite.MQ) -> None:
    mq.create_topic("orders", retain="7d")
    for service in (billing, mail, analytics):
        service.workers.prepare(mq)


if __name__ == "__main__":
    [_, place] = sys.argv
    is_broker = place.startswith(("http:", "https:"))
    token = os.environ.get("MQLITE_TOKEN", "")
    with mqlite.connect(place, token=token) if is_broker else mqlite.open(place) as handle:
        prepare(handle)
