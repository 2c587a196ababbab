"""The programs around the broker of a soak. Each works at a steady pace, and notes what it is told.

python -m chaos.load clients|worker|peer FOLDER URL
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import time
import traceback
import uuid
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final

import mqlite
from support.patience import PATIENCE_S, start

from .worker import Notes

TOKEN: Final = "mqk_soak"
QUEUES: Final = ("plain", "groups", "jobs", "rest", "copies")
"""Where messages are received. The last two are behind the topic."""
RETAINED: Final = "5m"
"""All that can be set is kept for less time than receipts are, so that it levels off before."""
_SUBSCRIBER: Final = "/v1/topics/events/subscribers/rest"


def prepare(mq: mqlite.MQ) -> None:
    settings: dict[str, Any] = {
        "retry_initial_delay": "200ms",
        "dlq_max_age": RETAINED,
    }
    mq.create_queue("plain", dedup_window=RETAINED, **settings)
    mq.create_queue("groups", ordering_mode="group_fifo", **settings)
    mq.create_queue("jobs", **settings)
    for name in QUEUES[3:]:
        mq.subscribe("events", name, expr='subject != "nobody"')
        mq.create_queue(name, kind="subscription", retain_completed=RETAINED, **settings)
    mq.create_schedule("tick", queue="events", cron="* * * * *", body="tick")


def fresh() -> str:
    """A name that nothing has had: what is remembered by name shows as a leak."""
    return uuid.uuid4().hex


def body() -> str:
    return fresh().ljust(20_000 if random.random() < 0.01 else 200)


class Load:
    """What one program does."""

    def __init__(self, role: str, folder: Path, url: str) -> None:
        self._role = role
        self._folder = folder
        self._url = url
        self._notes = Notes(str(folder / f"{role}.notes"))

    def clients(self) -> None:
        """Both contracts over HTTP."""
        mq = mqlite.connect(self._url, token=TOKEN)
        self._produce(mq)
        start(self._repeat, 0.25, self.rest_publish)
        start(self._repeat, 5, self.look, mq)
        self._repeat(0.3, self.rest_consume, drains=True)

    def worker(self) -> None:
        """Async handlers over HTTP."""

        async def handle(message: mqlite.AsyncDelivery) -> None:
            self._handle(message)

        async def work() -> None:
            async with await mqlite.connect_async(self._url, token=TOKEN) as mq:
                for queue in ("plain", "groups", "jobs"):
                    mq.worker(queue, concurrency=4)(handle)
                await mq.run_workers()

        asyncio.run(work())

    def peer(self) -> None:
        """Senders and plain handlers on the broker's file."""
        with mqlite.open(self._folder / "mq.db") as mq:
            self._produce(mq)
            start(self._repeat, 1, self.transaction, mq)
            for queue in ("plain", "jobs", "copies"):
                mq.worker(queue, concurrency=2)(self._handle)
            mq.run_workers()

    def _produce(self, mq: mqlite.MQ) -> None:
        start(self._repeat, 0.15, self.send, mq)
        start(self._repeat, 1, self.send_batch, mq)
        start(self._repeat, 0.5, self.publish, mq)
        start(self._repeat, 1, self.workflow, mq)
        start(self._repeat, 3, self.short_lived_queue, mq)

    def _repeat(
        self, period: float, step: Callable[..., None], *arguments: Any, drains: bool = False
    ) -> None:
        while drains or not (self._folder / "enough").exists():
            began = time.monotonic()
            try:
                step(*arguments)
                self._notes.write("took", f"{self._role} {step.__name__}", began)
            except (mqlite.Unavailable, mqlite.OutcomeUnknown, OSError, HTTPException) as error:
                self._notes.write("refused", f"{self._role} {step.__name__}: {error!r}", began)
            except Exception:
                self._notes.write("fault", traceback.format_exc())
            time.sleep(max(0, began + period - time.monotonic()))

    def _sent(self, text: str, *queues: str) -> None:
        for queue in queues:
            self._notes.write("sent", queue, text.strip())

    def _handle(self, message: Any) -> None:
        if message.delivery_count == 1 and random.random() < 0.05:
            raise RuntimeError(fresh())
        self._notes.write("handled", message.queue, message.text.strip())
        if not message.job_id and random.random() < 0.02:
            raise mqlite.Reject(fresh())

    def send(self, mq: mqlite.MQ) -> None:
        mq.send("plain", text := body(), priority=random.randrange(3), ttl="1h")
        self._sent(text, "plain")

    def send_batch(self, mq: mqlite.MQ) -> None:
        texts, groups = [body() for _ in range(8)], [fresh() for _ in range(4)]
        mq.send_batch("groups", [mqlite.message(t, group_id=random.choice(groups)) for t in texts])
        for text in texts:
            self._sent(text, "groups")

    def transaction(self, mq: mqlite.Embedded) -> None:
        with mq.transaction() as tx:
            tx.send("plain", text := body())
        self._sent(text, "plain")

    def publish(self, mq: mqlite.MQ) -> None:
        mq.publish("events", text := body(), idempotency_key=fresh(), delay="1s")
        self._sent(text, *QUEUES[3:])

    def workflow(self, mq: mqlite.MQ) -> None:
        texts = [body() for _ in range(3)]
        limit = mqlite.limit(fresh(), concurrency=1, rate=10, per="1s")
        *first, last = (mqlite.job("jobs", text, limit=limit, retain=RETAINED) for text in texts)
        jobs = mq.enqueue_batch(mqlite.chain(first, last))
        for text in texts:
            self._sent(text, "jobs")
        mq.get_job(jobs[-1], wait="500ms")

    def short_lived_queue(self, mq: mqlite.MQ) -> None:
        mq.create_queue(name := fresh())
        mq.send(name, body())
        mq.receive(name)
        mq.receive(name, wait="10ms")
        mq.delete_queue(name, discard_messages=True)

    def look(self, mq: mqlite.MQ) -> None:
        """What an open console and a monitor ask."""
        mq.list_stats()
        mq.history()
        mq.list_jobs(limit=20)
        mq.peek("plain", state="dead_lettered")
        self._http("GET", "/metrics")

    def rest_publish(self) -> None:
        self._http("POST", "/v1/topics/events/messages?wait_for=commit", message=(text := body()))
        self._sent(text, *QUEUES[3:])

    def rest_consume(self) -> None:
        claimed = self._http("POST", f"{_SUBSCRIBER}/claim?timeout=1s&limit=10")
        for delivery in json.loads(claimed)["data"]:
            [verb] = random.choices(("ack", "nack", "forget"), (96, 3, 1))
            if verb == "ack":
                self._notes.write("handled", "rest", delivery["message"].strip())
            if verb != "forget":
                path = f"{_SUBSCRIBER}/messages/{delivery['id']}/{verb}"
                self._http("POST", path, receipt_token=delivery["receipt_token"])

    def _http(self, method: str, path: str, **fields: str) -> bytes:
        """On a connection of its own, so that what each one leaves behind adds up."""
        with closing(
            HTTPConnection(self._url.removeprefix("http://"), timeout=PATIENCE_S)
        ) as connection:
            content = json.dumps(fields).encode() if fields else None
            connection.request(method, path, content, {"Authorization": f"Bearer {TOKEN}"})
            answer = connection.getresponse()
            if answer.status >= 300:
                raise HTTPException(answer.status, answer.read())
            return answer.read()


if __name__ == "__main__":
    role, folder, url = sys.argv[1:]
    getattr(Load(role, Path(folder), url), role)()
