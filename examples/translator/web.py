"""The routes. A real service takes the tenant from the user's credentials, not from the path, and
lets only its operators pause a tenant. In the root of a clone:

uvicorn examples.translator.web:api
"""

import json
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any
from uuid import NAMESPACE_URL, UUID, uuid4, uuid5

from fastapi import FastAPI, Header, HTTPException
from fastapi.responses import FileResponse, StreamingResponse

import mqlite

from .jobs import UPLOADS, app, document, start

api = FastAPI()
Key = Annotated[str | None, Header()]


@api.post("/{tenant}/documents", status_code=202)
def upload(tenant: str, pages: list[str], idempotency_key: Key = None) -> dict[str, str]:
    document_id = job_id(idempotency_key, tenant, pages)
    UPLOADS.mkdir(exist_ok=True)
    draft = UPLOADS / f"{uuid4()}.part"
    draft.write_text(json.dumps(pages))
    draft.replace(UPLOADS / document_id)  # After a double submit, a worker may be reading it.
    start(tenant, document_id)
    return {"id": document_id}


@api.get("/{tenant}/documents/{id}")
async def progress(tenant: str, id: UUID) -> dict[str, Any]:
    job = await find(tenant, id)
    pages = await app.amq.list_children(job, "pages") if await app.amq.list_steps(job) else []
    return {
        "state": job.state if job.finished else "translating",
        "done": sum(page.state == "completed" for page in pages),
        "pages": len(pages),
        "result": [page.result for page in pages] if job.state == "completed" else None,
        "error": job.error,
    }


@api.get("/{tenant}/documents/{id}/events")
async def events(
    tenant: str, id: UUID, last_event_id: Annotated[int, Header(ge=0, lt=2**63)] = 0
) -> StreamingResponse:
    job = document.get_job(await find(tenant, id))

    async def stream() -> AsyncIterator[str]:
        yield "retry: 500\n\n"
        with suppress(TimeoutError):  # The browser reconnects, before a proxy cuts it off.
            async for event in job.aevents(after=last_event_id, timeout="25s"):
                data = event.value | {"step": event.step, "run": event.run}
                yield f"id: {event.number}\ndata: {json.dumps(data)}\n\n"
            yield f"event: end\ndata: {(await job.astatus()).state}\n\n"

    headers = {"X-Accel-Buffering": "no"}  # Otherwise nginx holds the events back.
    return StreamingResponse(stream(), headers=headers, media_type="text/event-stream")


@api.get("/{tenant}/documents/{id}/view")
def view() -> FileResponse:
    return FileResponse(Path(__file__).with_name("view.html"))


@api.post("/{tenant}/documents/{id}/cancel")
async def cancel(tenant: str, id: UUID) -> dict[str, str]:
    job = await app.amq.cancel_job(await find(tenant, id), "canceled by its owner")
    return {"state": job.state}


@api.post("/{tenant}/documents/{id}/rerun", status_code=202)
async def rerun(tenant: str, id: UUID, idempotency_key: Key = None) -> dict[str, str]:
    job = await find(tenant, id)
    if job.state not in ("completed", "failed"):
        raise HTTPException(409, f"the document is {job.state}")
    new_job = await document.get_job(job).arerun(id=job_id(idempotency_key, job.id))
    return {"id": new_job.id}


@api.put("/{tenant}/pause", status_code=204)
async def pause(tenant: str) -> None:
    await app.amq.pause_property("tenant", tenant)


@api.delete("/{tenant}/pause", status_code=204)
async def resume(tenant: str) -> None:
    await app.amq.resume_property("tenant", tenant)


def job_id(key: str | None, *request: object) -> str:
    """A request that is repeated with the same key gets the same id, and so no second job."""
    return str(uuid5(NAMESPACE_URL, json.dumps([key, *request])) if key else uuid4())


async def find(tenant: str, id: UUID) -> mqlite.Job:
    with suppress(mqlite.NotFound):
        job = await document.get_job(id).astatus()
        if job.subject == document.name and job.properties.get("tenant") == tenant:
            return job
    raise HTTPException(404)
