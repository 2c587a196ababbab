"""Identifies the calls of a gather, so that a later run can match its calls to the children."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final

import msgspec

from mqlite.types.jobs import OutJob

_PART_LENGTH: Final = 16


def digest_calls(calls: Sequence[OutJob]) -> list[str]:
    """Returns a digest of each call, in two parts.

    The first part covers the task, its arguments, and its predecessors in a chain, whose results
    are its inputs. The second part covers the queue and group, which a deploy may change.
    """
    digests = []
    digest_by_id: dict[str, str] = {}
    for call in calls:
        body = call.message.body
        with suppress(ValueError, RecursionError):  # The body of a plain job need not be JSON.
            body = msgspec.json.encode(msgspec.json.decode(body), order="sorted")
        inputs = sorted(digest_by_id.get(id_, "") for id_ in call.after)
        digest_by_id[call.id] = _digest(call.message.subject, body, inputs)
        digests.append(digest_by_id[call.id] + _digest(call.queue, call.message.group_id))
    return digests


def match_calls(digests: Sequence[str], stored: Sequence[str]) -> list[int] | None:
    """Returns each digest's position in `stored`, or None if the calls differ in more than their
    order. Equal calls keep their order."""
    for length in (2 * _PART_LENGTH, _PART_LENGTH):
        if sorted(each[:length] for each in digests) == sorted(each[:length] for each in stored):
            positions: dict[str, deque[int]] = defaultdict(deque)
            for position, digest in enumerate(stored):
                positions[digest[:length]].append(position)
            return [positions[digest[:length]].popleft() for digest in digests]
    return None


def _digest(*values: Any) -> str:
    return blake2b(msgspec.json.encode(values), digest_size=_PART_LENGTH // 2).hexdigest()
