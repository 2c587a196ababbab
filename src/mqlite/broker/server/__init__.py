"""The built-in HTTP server. This is the only package that imports uvicorn.

It has two connection classes. The *tuned* one (`connection.py`) builds on uvicorn's internals, so it
runs only on the versions that it was tested with. The *plain* one serves on all later versions.

A *cycle* is uvicorn's object for one request and its response, and a *scope* is the ASGI dict that
describes the request. A request is *pipelined* if it is sent before the previous response arrives;
uvicorn keeps the waiting ones in `pipeline`.
"""
