"""The tasks: a document has a job for each page, which emits its translation."""

import json
import os
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import mqlite

API_URL = os.environ.get("TRANSLATOR_API", "http://127.0.0.1:8001")
UPLOADS = Path("uploads")

app = mqlite.App("translator.db", concurrency=16, inherit_properties=["tenant"])


@app.task(limit=mqlite.limit("api", rate=5, per="1s", count="starts", share="{tenant}"))
def page(tenant: str, document_id: str, number: int, text: str) -> str:
    task = mqlite.current_task()
    try:
        return task.step("translate", translate, number, text)
    except HTTPError as error:
        if error.code == 429:
            task.pause_limit(int(error.headers["Retry-After"]))
            raise mqlite.Snooze(0) from None
        if error.code == 422:
            raise reject(document_id, "the API has rejected a page") from None
        raise


def translate(number: int, text: str) -> str:
    lines: list[str] = []
    with urlopen(API_URL, text.encode(), timeout=30) as response:
        for line in response:
            lines.append(line.decode())
            mqlite.current_task().emit({"page": number, "text": lines[-1]})
    return "".join(lines)


def reject(document_id: str, reason: str) -> mqlite.Reject:
    waiting = ["scheduled", "limited", "queued"]
    app.mq.cancel_matching(workflow=document_id, task=page, state=waiting, reason=reason)
    return mqlite.Reject(reason)


@app.task(priority=1, retain="30d", keep_workflow=True)
def document(tenant: str, upload_id: str) -> list[str]:
    task = mqlite.current_task()
    try:
        texts = json.loads((UPLOADS / upload_id).read_bytes())
        calls = [page.job(tenant, task.id, n, text) for n, text in enumerate(texts, 1)]
        return task.gather("pages", calls)
    except FileNotFoundError:
        raise mqlite.Reject("the upload was removed") from None
    except mqlite.JobFailed as error:
        raise mqlite.Reject(error.job.error) from None


@app.task(priority=1)
def remove_upload(upload_id: str) -> None:
    (UPLOADS / upload_id).unlink(missing_ok=True)


def start(tenant: str, document_id: str) -> None:
    owner = {"tenant": tenant}
    remove = remove_upload.using(properties=owner)
    translation = mqlite.chain(
        document.using(id=document_id, properties=owner).job(tenant, document_id),
        on_cancel=remove.job(document_id),
    )
    app.enqueue_batch([translation, remove.using(delay="1d").job(document_id)])
