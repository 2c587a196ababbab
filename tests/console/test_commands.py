"""Each action can be copied as commands, which do the same."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from base64 import b64encode
from pathlib import Path
from typing import Any

import msgspec
import pytest

import mqlite
from broker.support import Api
from console.tab import Tab
from mqlite.broker.serve import serving
from mqlite.embedded import Embedded
from mqlite.types.messages import MessageData
from mqlite.types.queues import NEW_QUEUE_DEFAULTS

MESSAGE = {
    "body": "aXQncyAkSE9NRQ==",
    "group_id": "a b",
    "subject": "--orders",
    "priority": -2,
    "properties": {"region": "eu", "note": "it's"},
}
SETTINGS = {
    "lock_duration_ms": 90_000,
    "max_delivery_count": 3,
    "dead_letter_on_expire": False,
    "ordering_mode": "group_fifo",
    "dlq_max_age_ms": -1,
    "dlq_max_count": 5,
    "retry_initial_delay_ms": 1500,
    "retry_jitter": 0.5,
}
STEPS: list[tuple[str, dict[str, Any]]] = [
    ("AdminService/CreateQueue", {"name": "-odd 'one'", "defaults": SETTINGS | NEW_QUEUE_DEFAULTS}),
    ("QueueService/Send", {"queue": "-odd 'one'", "messages": [MESSAGE], "ttl_ms": 3_600_000}),
    ("AdminService/PauseQueue", {"name": "-odd 'one'"}),
    (
        "AdminService/CreateQueue",
        {"name": "q", "config": {"dead_letter_on_expire": True, "keep_leases": False}},
    ),
    ("AdminService/CreateTopic", {"name": "events"}),
    (
        "AdminService/Subscribe",
        {
            "topic": "events",
            "name": "billing",
            "filter": {"expr": "subject != 'a'"},
            "defaults": NEW_QUEUE_DEFAULTS,
        },
    ),
    (
        "QueueService/Publish",
        {"topic": "events", "messages": [{"body": "", "idempotency_key": "k"}]},
    ),
    (
        "AdminService/CreateSchedule",
        {
            "queue": "events",
            "schedule": {
                "name": "nightly",
                "cron": "0 3 * * *",
                "timezone": "Europe/Berlin",
                "misfire_policy": "within",
                "misfire_grace_ms": 60_000,
                "overlap_policy": "allow",
                "message": MESSAGE,
            },
        },
    ),
    ("AdminService/PauseSchedule", {"queue": "events", "name": "nightly"}),
    ("AdminService/ResumeProperty", {"name": "-tenant", "value": "it's = $HOME"}),
    ("AdminService/PauseProperty", {"name": "-region", "value": "it's = $HOME"}),
    ("QueueService/CancelJob", {"id": "-a job", "reason": "it's late"}),
    ("AdminService/BulkStep", {"action": "cancel", "task": "--orders", "states": ["active"]}),
    ("AdminService/BulkStep", {"action": "delete", "job": "old", "states": ["queued", "canceled"]}),
    (
        "AdminService/UpdateQueue",
        {"name": "billing", "config": {"kind": "subscription", "keep_leases": True}},
    ),
    (
        "QueueService/FindJobs",
        {"queue": "q", "state": "canceled", "workflow": "-a job", "before_seq": 9, "limit": 50},
    ),
]
"""Each builds on those before."""


def prepare(mq: Embedded) -> None:
    """What the console cannot make."""
    mq.create_queue("q", dead_letter_on_expire=False, keep_leases=True)
    mq.enqueue("q", id="-a job")
    mq.enqueue("q", id="old")
    mq.pause_property("-tenant", "it's = $HOME")


def what_is_there(mq: Embedded) -> list[Any]:
    """All that the commands have made, without what is new each time."""
    queues = [msgspec.structs.replace(each, generation="") for each in mq.list_queues()]
    messages = [comparable(each) for queue in queues for each in mq.peek(queue.name)]
    schedules = [
        (each.name, each.queue, each.cron, each.timezone, each.misfire_policy, each.overlap_policy)
        for each in mq.list_schedules()
    ]
    paused = [each.paused for each in mq.list_schedules()]
    jobs = [(each.state, each.error) for each in mq.list_jobs()]
    properties = [(each.name, each.value) for each in mq.list_paused_properties()]
    return [queues, messages, mq.list_subscriptions(), schedules, paused, jobs, properties]


def comparable(message: MessageData) -> dict[str, Any]:
    told = msgspec.to_builtins(message)
    assert isinstance(told, dict)
    lives = told.get("expires_at_ms", 0) and told["expires_at_ms"] - told["visible_at_ms"]
    new = ("seq_number", "message_id", "enqueued_at_ms", "visible_at_ms", "expires_at_ms")
    return {name: value for name, value in told.items() if name not in new} | {"lives": lives}


@pytest.mark.parametrize("form", ["curl", "mqlite"])
def test_a_copied_command_does_the_same(tab: Tab, mq: Embedded, form: str, tmp_path: Path) -> None:
    prepare(mq)
    commands = tab.page.evaluate(
        """async ([form, steps]) => {
            const main = document.querySelector("script[type=module]").src;
            const commands = await import(main.replace("main.js", "commands.js"));
            return steps.map(([method, body]) => commands[form]({method, body}));
        }""",
        [form, STEPS],
    )
    (tmp_path / "mqlite").write_text(f'#!/bin/sh\nexec {sys.executable} -m mqlite "$@"\n')
    (tmp_path / "mqlite").chmod(0o755)
    environment = os.environ | {
        "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}",
        "MQLITE_ENDPOINT": tab.url,
    }
    assert shutil.which("curl"), "these tests run curl"
    script = "set -e\n" + "\n".join(commands)
    done = subprocess.run(["bash", "-c", script], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert '"code"' not in done.stdout

    with mqlite.open(":memory:") as other, serving(other, tokens="off") as url:
        prepare(other)
        for method, body in STEPS:
            reply = Api(url, None).post_to(f"/mqlite.v1.{method}", body)
            assert reply.status == 200, reply.raw
        assert what_is_there(mq) == what_is_there(other)


def test_no_command_is_offered_that_would_send_another_message(tab: Tab) -> None:
    def sent(**message: Any) -> tuple[str, dict[str, Any]]:
        return "QueueService/Send", {"queue": "q", "messages": [{"body": "eA==", **message}]}

    def scheduled(**more: Any) -> tuple[str, dict[str, Any]]:
        schedule = {"name": "n", "cron": "0 3 * * *", "message": MESSAGE, **more}
        return "AdminService/CreateSchedule", {"queue": "q", "schedule": schedule}

    odd = [{"a=b": "c"}, {" a": "b"}, {"a\x1f": "b"}, {"": "b"}, {"a": "b,c=d"}, {"a": None}, ["a"]]
    refused = [
        *(sent(properties=each) for each in odd),
        sent(body=b64encode(b"\xef\xbb\xbf{}").decode(), content_type="application/JSON"),
        sent(body=b64encode(b"x" * 140_000).decode()),
        sent(a_later_field="x"),
        scheduled(job={"retain_ms": 5}),
        scheduled(clock_change="literal"),
        ("AdminService/BulkStep", {"action": "delete", "properties": {"a": "b,c=d"}}),
    ]
    offered = [sent(properties={"a b": " c=d "}), scheduled()]
    large = sent(body=b64encode(b"x" * 140_000).decode())
    *commands, as_curl = tab.page.evaluate(
        """async (steps) => {
            const main = document.querySelector("script[type=module]").src;
            const { mqlite, curl } = await import(main.replace("main.js", "commands.js"));
            const requests = steps.map(([method, body]) => ({method, body}));
            return [...requests.slice(0, -1).map(mqlite), curl(requests.at(-1))];
        }""",
        [*refused, *offered, large],
    )
    assert [each is None for each in commands] == [True] * len(refused) + [False] * len(offered)
    Api(tab.url, None).post("CreateQueue", {"name": "q"})
    subprocess.run(["bash"], input=as_curl, text=True, check=True, capture_output=True)
    [message] = Api(tab.url, None).post("Peek", {"queue": "q"}).json["messages"]
    assert message["body"] == large[1]["messages"][0]["body"]
