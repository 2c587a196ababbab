"""The tasks: a document has a job for each page, and its upload is removed however it ends."""

import json
import os
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import mqlite

API_URL = os.environ.get("TRANSLATOR_API", "http://127.0.0.1:8001")
UPLOADS = Path("uploads")

app = mqlite.App("translator.db", concurrency=16)


@app.task(limit=mqlite.limit("api", rate=5, per="1s", count="starts", share="{tenant}"))
def page(tenant: str, document_id: str, text: str) -> str:
    try:
        with urlopen(API_URL, text.encode(), timeout=30) as response:
            return str(response.read().decode())
    except HTTPError as error:
        if error.code == 429:
            mqlite.current_task().pause_limit(int(error.headers["Retry-After"]))
            raise mqlite.Snooze(0) from None
        if error.code == 422:
            raise reject(document_id, "the API has rejected a page") from None
        raise


def reject(document_id: str, reason: str) -> mqlite.Reject:
    waiting = ["scheduled", "limited", "queued"]
    app.mq.cancel_matching(workflow=document_id, task=page, state=waiting, reason=reason)
    return mqlite.Reject(reason)


@app.task(priority=1)
def document(tenant: str) -> list[str]:
    task = mqlite.current_task()
    texts = json.loads((UPLOADS / task.id).read_bytes())
    try:
        return task.gather("pages", [page.job(tenant, task.id, text) for text in texts])
    except mqlite.JobFailed as error:
        raise mqlite.Reject(error.job.error) from None


@app.task(priority=1)
def remove_upload(document_id: str) -> None:
    (UPLOADS / document_id).unlink(missing_ok=True)


def start(tenant: str, document_id: str) -> None:
    owner = {"tenant": tenant}
    remove = remove_upload.using(properties=owner)
    steps = mqlite.chain(
        document.using(id=document_id, properties=owner).job(tenant),
        remove.job(document_id),
        on_failure=remove.job(document_id),
        on_cancel=remove.job(document_id),
    )
    app.enqueue_batch(steps)
