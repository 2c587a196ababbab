"""Explains a Python without `sqlite3`. A Python that is compiled without SQLite's headers, as by
pyenv on a new machine, silently lacks that module."""

from __future__ import annotations


def require_sqlite3() -> None:
    """Raises ModuleNotFoundError, which names the fix, if `sqlite3` cannot be imported."""
    try:
        import sqlite3  # noqa: F401
    except ImportError as error:
        if explanation := explain_missing_sqlite3(error):
            raise ModuleNotFoundError(explanation, name=error.name) from None
        raise


def explain_missing_sqlite3(error: BaseException) -> str:
    """Returns the cause and the fix if the error is a failed import of `sqlite3`, and otherwise
    an empty string."""
    if not isinstance(error, ImportError) or error.name not in ("sqlite3", "_sqlite3"):
        return ""
    return (
        "this Python has no working sqlite3 module, which mqlite needs to open any database; use"
        " another Python, or build it again with SQLite's headers (libsqlite3-dev or sqlite-devel)"
    )
