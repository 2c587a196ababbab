"""Works around SQLite truncating a JSON string at a NUL character."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping

from mqlite.engine.statements import Sql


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


def statements_by_queue(
    for_one: Sql, for_several: Sql, texts_by_queue: Mapping[int, Collection[str]]
) -> Iterator[tuple[Sql, int, str]]:
    """Yields a statement, a queue's id, and one text or a JSON list of them. If possible, all queues
    get the same statement, because a store can then combine them. `for_one` is five times as fast."""
    has_several = max(map(len, texts_by_queue.values()), default=0) > 1
    for queue_id, texts in texts_by_queue.items():
        for batch in filter(None, split_into_json_safe_batches(texts)):
            if has_several and "\0" not in batch[0]:
                yield for_several, queue_id, json.dumps(batch)
            else:
                yield for_one, queue_id, batch[0]
