"""A price list whose changes reach every web process and browser. See docs/broadcasts.md.

cd examples
python -m prices.prepare
mqlite worker prices.forward:workers --db prices.db &
uvicorn prices.web:api --workers 3 --timeout-graceful-shutdown 1 &
curl -X PUT 'localhost:8000/prices/7?name=tea&cents=450'    # with localhost:8000 open in a browser
"""
