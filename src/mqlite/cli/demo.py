"""`mqlite demo`: fills a database with the queues of a small shop, including typical failures and
delays."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any, Final

import mqlite
from mqlite.cli import streams
from mqlite.cli.command import session_command
from mqlite.cli.connect import CommandSession, embedded_handle
from mqlite.cli.parsing.parameters import flag
from mqlite.cli.streams import CommandError
from mqlite.clock import ManualClock
from mqlite.errors import DatabaseLocked
from mqlite.queue import MQ
from mqlite.types.queues import QueueSettings

_HISTORY_HOURS: Final = 6
_ROUND_MS: Final = 5 * 60_000
_RETRY: Final[QueueSettings] = {
    "retry_initial_delay": "30s",
    "retry_max_delay": "15m",
    "max_delivery_count": 4,
}
_LONG_LEASES: Final[QueueSettings] = {"lock_duration": "1h", "keep_leases": True}
"""Long leases that outlive this process, so that the console still shows locked messages
afterwards."""
_QUEUES: Final[dict[str, QueueSettings]] = {
    "emails": _RETRY,
    "payments": {**_RETRY, "ordering_mode": "group_fifo", **_LONG_LEASES},
    "thumbnails": _LONG_LEASES,
    "reports": {"default_ttl": "7d"},
    "imports": {"dedup_window": "1h"},
    "documents": _LONG_LEASES,
    "webhooks": _RETRY,
}
_TOPIC: Final = "orders"
_SUBSCRIPTIONS: Final = {
    "billing": 'subject == "order.paid"',
    "warehouse": 'subject == "order.paid" && body_json.country in ["DE", "AT", "CH"]',
    "fraud-check": "body_json.total > 400",
    "analytics": "",
}
_CUSTOMERS: Final = ("ada", "ben", "chiara", "dmitri", "elif", "fatou", "goran", "hanna")


@session_command(
    "demo",
    help="Fill an empty database or broker with the sample queues, topics, schedules and jobs of"
    " a small shop.",
)
@flag("--live", help="keep generating traffic until Ctrl-C")
def demo(session: CommandSession, live: bool | None) -> None:
    # Simulating history needs a manual clock, which is impossible through a broker or while another
    # process has the file open. In those cases, run 12 rounds at the current time instead.
    if session.uses_broker or not _try_fill_with_history():
        with session.connect() as mq:
            if _is_empty(mq):
                fill(mq, rounds=12, pass_time=lambda: None)
    session.out.print_confirmation(action="demo", queues=len(_QUEUES) + len(_SUBSCRIPTIONS))
    if live:
        with session.connect() as mq:
            _generate_traffic(mq)


def _try_fill_with_history() -> bool:
    """Fills the database on a manual clock, which simulates several hours of history. Returns False
    if another process has the file open, which rules out a manual clock."""
    now = time.time_ns() // 1_000_000
    clock = ManualClock(now - _HISTORY_HOURS * 3600_000)
    with suppress(DatabaseLocked), embedded_handle(clock=clock) as mq:

        def pass_time() -> None:
            clock.advance(_ROUND_MS)
            mq.maintain()

        if _is_empty(mq):
            fill(mq, _HISTORY_HOURS * 3600_000 // _ROUND_MS, pass_time)
        return True
    return False


def _is_empty(mq: MQ) -> bool:
    """Whether the database has no queues. Raises CommandError if it has queues that are not the
    demo's."""
    existing = {queue.name for queue in mq.list_queues()}
    if other_queues := existing - {*_QUEUES, *_SUBSCRIPTIONS}:
        raise CommandError(
            f"there are queues already, such as {min(other_queues)!r}: give an empty database, as"
            " MQLITE_DB=file:demo.db does, or another broker"
        )
    return not existing


def fill(mq: MQ, rounds: int, pass_time: Callable[[], None]) -> None:
    """Creates the queues and simulates `rounds` rounds of orders and work. `pass_time` is called
    after each round."""
    for name, settings in _QUEUES.items():
        mq.create_queue(name, **settings)
    for name, expr in _SUBSCRIPTIONS.items():
        mq.subscribe(_TOPIC, name, expr=expr)
    berlin: Any = {"timezone": "Europe/Berlin"}
    mq.create_schedule("nightly-report", queue="reports", cron="0 3 * * *", body="night", **berlin)
    mq.create_schedule("stock-check", queue="imports", cron="*/30 * * * *", body="stock")
    mq.create_schedule("newsletter", queue="emails", cron="0 9 * * MON", body="news", **berlin)
    mq.pause_schedule("newsletter")
    shop = _Shop(mq)
    for _ in range(rounds):
        shop.sell(orders=3)
        shop.work(limit=8)
        pass_time()
    shop.sell(orders=12)
    _enqueue_jobs(mq)
    for image in range(24):
        mq.send(
            "thumbnails", json={"image": f"product-{image}.jpg", "width": 320}, priority=image % 3
        )
    # Leave messages in each state for the console to show: locked, deferred, failed and scheduled.
    mq.receive("thumbnails", max_messages=3)
    for message in mq.receive("thumbnails", max_messages=2):
        message.defer()
    for message in mq.receive("thumbnails"):
        message.abandon(error="TimeoutError: the image server did not respond within 10 s")
    mq.receive("payments", max_messages=2)
    for days in (1, 2, 7):
        mq.send("reports", json={"report": "sales", "days": days}, delay=f"{days}d")
    mq.pause_queue("imports")


def _enqueue_jobs(mq: MQ) -> None:
    """Enqueues a failed workflow, a running workflow, jobs with a concurrency limit and a debounced
    job."""
    mq.enqueue_batch(
        mqlite.chain(
            _document("tax-export", "Export the bookings", quarter=3),
            _document("tax-return", "Fill in the tax return", quarter=3),
            _document("tax-filing", "File the tax return", quarter=3),
        )
    )
    for message in mq.receive("documents"):
        message.complete(result={"file": "bookings-q3.csv", "rows": 18_204})
    for message in mq.receive("documents"):
        message.reject("InvalidBooking", "order 1042 has no VAT rate")

    chapters = ("kitchen", "garden", "toys")
    mq.enqueue_batch(
        mqlite.chain(
            _document("catalog-prices", "Collect the prices", currency="EUR"),
            [_document(f"catalog-{each}", f"Render {each}", chapter=each) for each in chapters],
            _document("catalog", "Bind the catalog", format="A4"),
        )
    )
    for result in ({"products": 1280}, {"file": "kitchen.pdf", "pages": 48}):
        for message in mq.receive("documents"):
            message.complete(result=result)
    for message in mq.receive("documents"):
        message.report_progress(0.6, "page 24 of 40")

    partner = mqlite.limit("partner.example.org", concurrency=2)
    for order in range(1001, 1005):
        mq.enqueue(
            "webhooks", json={"order": order}, subject=f"Announce order {order}", limit=partner
        )
    mq.enqueue("documents", subject="Rebuild the sitemap", unique="sitemap", debounce="1h")


def _document(job_id: str, subject: str, **content: object) -> mqlite.OutJob:
    return mqlite.job("documents", json=content, id=job_id, subject=subject, retain="7d")


def _generate_traffic(mq: MQ) -> None:
    shop = _Shop(mq)
    streams.print_note("a few orders a second; Ctrl-C ends it")
    while True:
        shop.sell(orders=2)
        shop.work(limit=4)
        time.sleep(0.5)


class _Shop:
    """Simulates orders and processes their messages. Some fail transiently, and some
    permanently."""

    def __init__(self, mq: MQ) -> None:
        self._mq = mq
        self._random = Random(7)
        # "analytics" receives every order, so start the order numbers above its message count.
        self._orders = count(1001 + mq.stats("analytics").total)

    def sell(self, orders: int) -> None:
        choose = self._random.choice
        for _ in range(orders):
            customer, number = choose(_CUSTOMERS), next(self._orders)
            order = {
                "order": number,
                "customer": customer,
                "country": choose(("DE", "DE", "AT", "CH", "FR", "IT")),
                "total": self._random.randint(5, 500),
            }
            subject = choose(("order.paid", "order.paid", "order.cancelled"))
            common_fields: Any = {"subject": subject, "correlation_id": f"order-{number}"}
            self._mq.send(
                _TOPIC, json=order, properties={"channel": choose(("web", "app"))}, **common_fields
            )
            self._mq.send("payments", json=order, group_id=customer, **common_fields)
            self._mq.send(
                "emails",
                json={"to": f"{customer}@example.org", "template": subject, "order": number},
                **common_fields,
            )

    def work(self, limit: int) -> None:
        """Receives up to `limit` messages from each of several queues, and completes or fails
        them."""
        for queue in ("emails", "payments", "billing", "warehouse", "analytics", "reports"):
            for message in self._mq.receive(queue, max_messages=limit):
                problem = self._simulated_error(queue, message.body)
                if problem.startswith("KeyError"):
                    message.reject("InvalidOrder", problem)
                elif problem:
                    message.abandon(error=problem)
                else:
                    message.complete()

    def _simulated_error(self, queue: str, body: bytes) -> str:
        """Returns a simulated error for a message, or an empty string for success."""
        chance = self._random.random()
        if queue == "emails" and b"goran" in body:
            return "SMTPRecipientsRefused: 550 5.1.1 <goran@example.org>: mailbox unavailable"
        if queue == "payments" and chance < 0.08:
            return "TimeoutError: the payment gateway did not respond within 10 s"
        if queue == "billing" and chance < 0.04:
            return "KeyError: 'vat_id'"
        return "ConnectionResetError: [Errno 104] Connection reset by peer" if chance > 0.98 else ""
