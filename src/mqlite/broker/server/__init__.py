"""The built-in HTTP server. This is the only package that imports uvicorn.

A *cycle* is uvicorn's object for one request and its response, and a *scope* is the ASGI dict that
describes the request. A request is *pipelined* if it is sent before the previous response arrives;
uvicorn keeps the waiting ones in `pipeline`.
"""
