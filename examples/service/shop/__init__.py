"""A service with FastAPI, async SQLAlchemy, Alembic and pytest. `ops/worker/` deploys it.

Copy examples/service, and install mqlite[postgres], fastapi, uvicorn, sqlalchemy[asyncio], asyncpg,
alembic, pytest and httpx2. Set DATABASE_URL to an empty database, such as
`postgresql+asyncpg://shop:secret@localhost/shop`. For a file, install aiosqlite and use
`sqlite+aiosqlite:///shop.db`. Then, in the copy:

mqlite migrate --app shop.tasks
alembic revision --autogenerate -m "Add orders"
alembic upgrade head
alembic check
python -m pytest
mqlite worker shop.tasks --log-format json 2> worker.log & WORKER=$!
uvicorn shop.web:api --port 8000 & WEB=$!
URL='http://127.0.0.1:8000/orders?email=ada@example.com'
curl --silent --fail --retry 60 --retry-delay 1 --retry-connrefused -X POST "$URL" > order.json
JOB=$(python -c 'import json; print(json.load(open("order.json"))["job"])')
mqlite jobs wait "$JOB" --app shop.tasks --timeout 60s
mqlite jobs list --app shop.tasks
mqlite health --app shop.tasks
grep 'sending the receipt' worker.log
kill $WEB $WORKER && wait $WORKER   # the worker finishes its running jobs, then exits
"""
