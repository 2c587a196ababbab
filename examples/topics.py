"""A topic with filters, a subscriber that retries with a delay, and a redrive of its dead letter.

python examples/topics.py
"""

import tempfile
from pathlib import Path

import mqlite

ATTEMPTS = 3


def main(database: Path) -> None:
    with mqlite.open(database) as mq:
        mq.subscribe("orders", "review", expr="body_json.cents >= 10000")
        mq.subscribe("orders", "customs", expr='properties["country"] != "DE"')
        mq.create_queue(
            "customs",
            kind="subscription",
            max_delivery_count=ATTEMPTS,
            retry_initial_delay="100ms",
            retry_multiplier=2,
        )
        mq.publish("orders", json={"id": 1, "cents": 25000}, properties={"country": "DE"})
        mq.publish("orders", json={"id": 2, "cents": 900}, properties={"country": "NO"})

        for message in mq.receive("review", max_messages=10):
            print(f"review: order {message.json()['id']}")
            message.complete()

        # The message returns after 100 ms, then after 200 ms, and then becomes a dead letter.
        for _ in range(ATTEMPTS):
            [message] = mq.receive("customs", wait="20s")
            print(f"customs: attempt {message.delivery_count} failed")
            message.abandon(error="the customs service is down")
        for letter in mq.peek("customs", state="dead_lettered"):
            print(f"dead letter: {letter.dead_letter_description}")

        # A redrive affects only this subscription, so no other gets the order again.
        mq.redrive("customs")
        for message in mq.receive("customs"):
            print(f"customs: order {message.json()['id']}")
            message.complete()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(Path(folder) / "mq.db")
