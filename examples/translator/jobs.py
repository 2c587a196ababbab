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


def max_tokens(text: str) -> int:
    return 4 * len(text.split())


def api_limit(tenant: str, document_id: str, number: int, text: str) -> mqlite.Limit:
    return mqlite.limit(
        "api",
        rate=190,
        quota=9_500,
        per="10s",
        count="starts",
        cost=len(text.split()) + max_tokens(text),
        share=tenant,
        share_concurrency=3,
    )


@app.task(limit=api_limit)
def page(tenant: str, document_id: str, number: int, text: str) -> str:
    task = mqlite.current_task()
    try:
        return task.step("translate", translate, number, text)
    except HTTPError as error:
        if error.code == 429:
            raise back_off(document_id, int(error.headers["Retry-After"])) from None
        if error.code == 422:
            raise reject(document_id, "the API has rejected a page") from None
        raise


def translate(number: int, text: str) -> str:
    task = mqlite.current_task()
    url = f"{API_URL}/?max_tokens={max_tokens(text)}"
    lines: list[str] = []
    with urlopen(url, text.encode(), timeout=30) as response:
        for line in response:
            lines.append(line.decode())
            task.emit({"page": number, "text": lines[-1]})
        task.report_cost(int(response.headers["Used-Tokens"]))
    return "".join(lines)


def back_off(document_id: str, seconds: int) -> mqlite.Snooze | mqlite.Reject:
    task = mqlite.current_task()
    refusals = task.restore("refusals", 0) + 1
    task.checkpoint("refusals", refusals)
    if refusals > 12:
        return reject(document_id, "the API keeps refusing a page")
    if refusals <= 2:
        task.pause_limit(seconds)
    return mqlite.Snooze(max(seconds, 2**refusals))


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
    except mqlite.InvalidArgument as error:  # A page costs more than the whole quota.
        raise mqlite.Reject(str(error)) from None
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
