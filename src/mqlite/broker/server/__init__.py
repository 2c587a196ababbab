"""The built-in HTTP server. This is the only package that imports uvicorn."""
