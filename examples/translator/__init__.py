"""A service in which tenants share one slow, rate-limited API. See docs/examples.md.

In the root of a clone:

python -m examples.translator.mock_api &
uvicorn examples.translator.web:api &
mqlite worker examples.translator.jobs:app &
curl --retry 6 --retry-connrefused --json '["one", "two"]' localhost:8000/acme/documents
curl localhost:8000/acme/documents/ID
curl -N localhost:8000/acme/documents/ID/events    # or open .../ID/view in a browser
curl -X POST localhost:8000/acme/documents/ID/cancel
curl -X POST localhost:8000/acme/documents/ID/rerun
curl -X PUT localhost:8000/acme/pause
"""
