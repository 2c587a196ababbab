"""Hostile names and bodies are shown as text and never run."""

from __future__ import annotations

import json
import subprocess
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

import mqlite
from console.tab import Tab
from mqlite.embedded import Embedded

EVIL = "<img src=x onerror=alert(1)>'\"/?#%&javascript:alert(2)"


def test_html_in_names_and_messages_is_shown_as_text(tab: Tab, mq: Embedded) -> None:
    mq.create_queue(EVIL, max_delivery_count=1)
    mq.subscribe(f"topic {EVIL}", f"of {EVIL}", expr='subject != "<script>alert(3)</script>"')
    mq.create_schedule(f"daily {EVIL}", queue=EVIL, cron="0 0 * * *", body=EVIL)
    seq = mq.send(EVIL, EVIL, subject=EVIL, properties={EVIL: EVIL}, message_id=EVIL)
    for message in mq.receive(EVIL):
        message.abandon(error=EVIL)
    published = mq.publish(f"topic {EVIL}", EVIL).message_id
    name = quote(EVIL, safe="")
    for address in (
        "#/",
        "#/queues",
        f"#/queues/{name}",
        f"#/queues/{name}/{seq}",
        "#/topics",
        f"#/topics/topic%20{name}",
        f"#/topics/topic%20{name}/messages/{published}",
        "#/schedules",
        f"#/schedules/{name}/daily%20{name}",
        f"#/{name}",
    ):
        tab.go(address)
        tab.see(EVIL if address != f"#/{name}" else "There is no such page")
        expect(tab.page.locator("img, iframe, script:not([type=module])")).to_have_count(0)


def test_html_in_job_fields_is_shown_as_text(tab: Tab, mq: Embedded) -> None:
    evil = EVIL.ljust(255, "w")
    mq.create_queue(evil, lock_duration="1h")
    limit = mqlite.limit(evil, concurrency=1)
    mq.enqueue(evil, id=evil)
    for job_id in ("failed", "running", "limited"):
        mq.enqueue(evil, id=job_id, subject=evil, limit=limit, after=evil)
    mq.enqueue(evil, id="stopped", after="failed")
    mq.receive(evil)[0].complete(result={evil: evil})
    mq.receive(evil)[0].reject(evil, evil)
    mq.receive(evil)[0].report_progress(0.5, evil)
    name = quote(evil, safe="")
    for address, sign in ((f"?workflow={name}", "In the workflow of"), (f"/{name}", "Step 3")):
        tab.go(f"#/jobs{address}")
        tab.see(sign)
        tab.see(f"50 % · {evil}")
        expect(tab.page.locator("img, iframe, script:not([type=module])")).to_have_count(0)
        tab.check_looks()


@pytest.mark.slow
def test_a_copied_command_has_no_control_characters(tab: Tab) -> None:
    text = "it's\x1b[201~\x03\x9b\u202e\n\techo $HOME"
    body = {"queue": "=q", "seq_number": 1, "lock_token": "t", "dead_letter_reason": text}
    tab.go("#/")
    as_mqlite, as_curl = tab.page.evaluate(
        """async (request) => {
            const main = document.querySelector("script[type=module]").src;
            const { mqlite, curl } = await import(new URL("commands.js", main));
            return [mqlite(request), curl(request)];
        }""",
        {"method": "QueueService/Reject", "body": body},
    )

    def words(command: str) -> list[str]:
        assert command.isprintable()
        run = subprocess.run(
            ["bash", "-c", f"printf '%s\\0' {command}"], capture_output=True, check=True
        )
        return run.stdout.decode().split("\0")

    assert words(as_mqlite)[:5] == ["mqlite", "reject", "--reason", text, "=q"]
    assert json.loads(words(as_curl)[3]) == body
