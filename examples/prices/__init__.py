"""A price list whose changes reach every web process and browser. See docs/broadcasts.md.
Its page is at localhost:8000.

cd examples
python -m prices.prepare
mqlite worker prices.forward:workers --db prices.db &
uvicorn prices.web:api --workers 3 --timeout-graceful-shutdown 1 &
curl --retry 6 --retry-connrefused -X PUT 'localhost:8000/prices/7?name=tea&cents=450'
"""
