"""The routes. A real service takes the tenant from the user's credentials, not from the path."""

import json
from contextlib import suppress
from typing import Any
from uuid import UUID, uuid4

from fastapi import FastAPI, HTTPException

import mqlite

from .jobs import UPLOADS, app, document, start

api = FastAPI()


@api.post("/{tenant}/documents", status_code=202)
def upload(tenant: str, pages: list[str]) -> dict[str, str]:
    document_id = str(uuid4())
    UPLOADS.mkdir(exist_ok=True)
    (UPLOADS / document_id).write_text(json.dumps(pages))
    start(tenant, document_id)
    return {"id": document_id}


@api.get("/{tenant}/documents/{id}")
def progress(tenant: str, id: UUID) -> dict[str, Any]:
    job = find(tenant, id)
    pages = app.mq.list_children(job, "pages") if app.mq.list_steps(job) else []
    return {
        "state": job.state if job.finished else "translating",
        "done": sum(page.state == "completed" for page in pages),
        "pages": len(pages),
        "result": job.result,
        "error": job.error,
    }


@api.post("/{tenant}/documents/{id}/cancel")
def cancel(tenant: str, id: UUID) -> dict[str, str]:
    return {"state": app.mq.cancel_job(find(tenant, id), "canceled by its owner").state}


def find(tenant: str, id: UUID) -> mqlite.Job:
    with suppress(mqlite.NotFound):
        job = document.get_job(id).status()
        if job.subject == document.name and job.properties.get("tenant") == tenant:
            return job
    raise HTTPException(404)
