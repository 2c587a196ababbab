"""A FastAPI application that enqueues tasks and reports their results.

uvicorn examples.fastapi_jobs:api &
mqlite worker examples.fastapi_jobs:app &
curl -X POST 'localhost:8000/jobs?text=to+be'
curl 'localhost:8000/jobs/ID?wait=10'
"""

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
        return {"state": "completed", "result": await job.aresult(timeout=wait)}
    except (TimeoutError, mqlite.JobFailed):
        return {"state": (await job.astatus()).state, "result": None}
    except mqlite.NotFound:
        raise HTTPException(404) from None
