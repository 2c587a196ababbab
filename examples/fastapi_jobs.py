"""A FastAPI application that enqueues tasks and reports their results.

uvicorn examples.fastapi_jobs:api &
mqlite worker examples.fastapi_jobs:app &
ID=$(curl --retry 6 --retry-connrefused -X POST 'localhost:8000/jobs?text=to+be' | cut -d'"' -f4)
curl "localhost:8000/jobs/$ID?wait=20"
"""

from contextlib import suppress
from typing import Annotated, Any
from uuid import UUID

from fastapi import FastAPI, HTTPException, Query

import mqlite

app = mqlite.App("jobs.db")
api = FastAPI()


@app.task
def count(text: str) -> int:
    return len(text.split())


@api.post("/jobs", status_code=202)
async def enqueue(text: str) -> dict[str, str]:
    job = await count.aenqueue(text)
    return {"id": job.id}


@api.get("/jobs/{id}")
async def state(id: UUID, wait: Annotated[int, Query(ge=0, le=20)] = 0) -> dict[str, Any]:
    job = count.get_job(str(id))
    try:
        with suppress(TimeoutError, mqlite.JobFailed):
            await job.aresult(timeout=wait)
        status = await job.astatus()  # one read, so that the state and the result agree
    except mqlite.NotFound:
        raise HTTPException(404) from None
    return {"state": status.state, "result": status.result}
