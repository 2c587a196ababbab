"""A small shop: web workers that take orders, and workers that do the rest. docs/tutorial.md builds it.

cd examples
python -m shop.prepare
mqlite worker shop.jobs:app --concurrency 4 &
uvicorn shop.web:api --workers 2
"""
