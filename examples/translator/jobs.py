"""The tasks: a document has a job for each page, which emits its translation.

In the root of a clone:

python -m examples.translator.mock_api &
uvicorn examples.translator.web:api &
mqlite worker examples.translator.jobs:app &
curl --retry 6 --retry-connrefused --json '["one", "two"]' localhost:8000/acme/documents
"""

import codecs
import json
import os
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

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
    usage = {"tokens": "0"}  # If the step has a stored result, this run uses nothing.
    try:
        translation = task.step("translate", translate, number, text, usage)
    except HTTPError as error:
        if error.code == 429:
            wait = error.headers.get("Retry-After", "")  # It may be missing, or a date.
            raise back_off(document_id, int(wait) if wait.isdecimal() else 1) from None
        if error.code == 422:
            raise reject(document_id, "the API has rejected a page") from None
        raise
    if usage["tokens"].isdecimal():  # Otherwise the estimate stays.
        task.report_cost(int(usage["tokens"]))
    return translation


def translate(number: int, text: str, usage: dict[str, str]) -> str:
    task = mqlite.current_task()
    url = f"{API_URL}/?max_tokens={max_tokens(text)}"
    request = Request(url, headers={"Idempotency-Key": task.id})  # A crash repeats the call.
    translation = ""
    with urlopen(request, text.encode(), timeout=30) as response:
        for part in codecs.iterdecode(iter(lambda: response.read1(8192), b""), "utf-8"):
            translation += part
            task.emit({"page": number, "text": part})
    if len(translation.encode()) < int(response.headers.get("Content-Length", 0)):
        raise ConnectionError("the response was cut off")
    usage["tokens"] = response.headers.get("Used-Tokens", "")
    return translation


def back_off(document_id: str, seconds: int) -> mqlite.Snooze | mqlite.Reject:
    task = mqlite.current_task()
    refusals = task.restore("refusals", 0) + 1
    task.checkpoint("refusals", refusals)
    if refusals > 12:
        return reject(document_id, "the API keeps refusing a page")
    if refusals <= 2:
        task.pause_limit(seconds)
    return mqlite.Snooze(min(max(seconds, 2**refusals), 7200))  # The header may be a timestamp.


def reject(document_id: str, reason: str) -> mqlite.Reject:
    waiting = ["scheduled", "limited", "queued"]
    app.mq.cancel_matching(workflow=document_id, task=page, state=waiting, reason=reason)
    return mqlite.Reject(reason)


@app.task(priority=1, retain="30d", keep_workflow=True)
def document(tenant: str, upload_id: str) -> None:
    task = mqlite.current_task()
    try:
        texts = json.loads((UPLOADS / upload_id).read_bytes())
        calls = [page.job(tenant, task.id, n, text) for n, text in enumerate(texts, 1)]
        task.gather("pages", calls)  # The whole text could exceed the 1 MiB of a result.
    except FileNotFoundError:
        raise mqlite.Reject("the upload was removed") from None
    except (mqlite.InvalidArgument, mqlite.MessageTooLarge) as error:  # It can never fit.
        raise mqlite.Reject(str(error)) from None
    except mqlite.JobFailed as error:
        raise mqlite.Reject(error.job.error) from None


@app.task(priority=1)
def remove_upload(upload_id: str) -> None:
    documents = app.mq.list_jobs(task=document, properties={"upload": upload_id})  # with reruns
    if any(job.state not in ("completed", "canceled") for job in documents):
        raise mqlite.Snooze("1h")  # It may be paused, or wait for a retry.
    (UPLOADS / upload_id).unlink(missing_ok=True)


def start(tenant: str, document_id: str) -> None:
    owner = {"tenant": tenant}
    remove = remove_upload.using(properties=owner)
    translate_upload = document.using(id=document_id, properties=owner | {"upload": document_id})
    translation = mqlite.chain(
        translate_upload.job(tenant, document_id),
        on_cancel=remove.job(document_id),
    )
    app.enqueue_batch([translation, remove.using(delay="1d").job(document_id)])
