"""The HTTP clients: the operations of `MQ` and `AsyncMQ` against a running broker."""

from importlib import import_module as _import_module


def __getattr__(name: str) -> object:
    """Forwards the clients' names to `mqlite`, because the first release exported them here too."""
    if name not in ("AsyncClient", "Client", "connect", "connect_async"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(_import_module("mqlite"), name)
