"""The HTTP clients: the operations of `MQ` and `AsyncMQ` against a running broker.

Each inherited operation builds a request, which the client sends as one *call*. With retries, a
call may take several HTTP requests, its *attempts*. A *long poll* waits at the broker, for example
for a message.
"""

from importlib import import_module as _import_module


def __getattr__(name: str) -> object:
    """Forwards the clients' names to `mqlite`, because the first release exported them here too."""
    if name not in ("AsyncClient", "Client", "connect", "connect_async"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(_import_module("mqlite"), name)
