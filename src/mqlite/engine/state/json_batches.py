"""Works around SQLite truncating a JSON string at a NUL character."""

from __future__ import annotations

from collections.abc import Collection, Iterable


def split_into_json_safe_batches(texts: Collection[str]) -> Iterable[list[str]]:
    """Splits strings into batches for SQL statements. A string with a NUL gets a batch of its own.

    The caller may pass a batch of several strings as a JSON list. It must bind a batch of one
    string as a plain parameter, because that string may have a NUL.
    """
    if len(texts) > 1 and (with_nul := [text for text in texts if "\0" in text]):
        return [
            *([text] for text in with_nul),
            [text for text in texts if "\0" not in text],
        ]
    return [[*texts]] if texts else []
