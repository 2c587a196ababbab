"""The model of receive: upstream's own rule, looked up afresh for every message."""

from __future__ import annotations

from bisect import insort
from itertools import chain, count, zip_longest
from typing import Any

from mqlite.types.messages import is_follower_token

from .sweeping import expire_row
from .world import Finished, Queue, Refused, Row, World

ATTEMPT_MS = 5 * 60 * 1000


def same_line(queue: Queue, one: Row, other: Row) -> bool:
    if queue.ordering_mode == "strict_fifo":
        return True
    return bool(one.group) and one.group == other.group


def is_blocked(queue: Queue, row: Row) -> bool:
    """Upstream: an earlier locked, deferred or scheduled message of the line blocks; an
    earlier active one only sorts first. Once it may sort later, it blocks as well."""
    earlier = [
        other for other in queue.rows if other.seq < row.seq and same_line(queue, other, row)
    ]
    blocking = ["locked", "deferred", "scheduled"]
    if _sorts_otherwise(queue):
        blocking.append("active")
    is_behind = any(other.state in blocking or other.blocks for other in earlier)
    return is_behind or bool(running_in_line(queue, row))


def running_in_line(queue: Queue, row: Row) -> list[Row]:
    """Unlike upstream, a line also waits for a later message that is locked."""
    return [other for other in queue.of("locked") if same_line(queue, other, row)]


def has_overtaken(queue: Queue) -> bool:
    """Whether a locked message has an earlier one in its line."""
    live = [row for row in queue.rows if row.state != "dead_lettered" or row.blocks]
    return any(other.seq > row.seq for row in live for other in running_in_line(queue, row))


def _sorts_otherwise(queue: Queue) -> bool:
    """Whether claims go by anything but the sequence number. Priorities mean nothing in a
    strict queue, which is to say that earlier active messages block."""
    return len({(row.priority, row.sort_at) for row in queue.of("active")}) > 1


def ready(queue: Queue) -> set[int]:
    """Active messages that nothing in their line holds up, whatever sorts first."""
    return {
        row.seq
        for row in queue.of("active")
        if not running_in_line(queue, row)
        and not any(other.seq < row.seq for other in queue.group_of(row))
    }


def next_claimable(world: World, queue: Queue) -> Row | None:
    found = [
        row
        for row in queue.of("active")
        if not (0 < row.expires_at <= world.now) and not is_blocked(queue, row)
    ]
    return min(found, key=lambda row: (-row.priority, row.sort_at, row.seq), default=None)


def claim(
    world: World,
    name: str,
    limit: int,
    mode: str,
    attempt_id: str,
    lease_ms: int,
    tokens: list[str],
    *,
    remote: bool = False,
    per_group: int = 1,
) -> list[dict[str, Any]]:
    """One message after the other. `tokens` are the ones that the engine has made."""
    queue = world.queue(name)
    later_tokens = [*filter(is_follower_token, tokens)]
    tokens = [token for token in tokens if token not in later_tokens]
    world.answers += 1
    recorded = world.attempts.get((queue.id, attempt_id)) if attempt_id else None
    if recorded and recorded[2] > world.now:
        replayed = _replay(world, queue, mode, recorded)
        world.attempts[queue.id, attempt_id] = (*recorded[:4], True)
        return replayed
    if world.held_back(queue):
        return []
    for row in queue.of("active"):
        expire_row(world, queue, row)
    claimed: list[dict[str, Any]] = []
    size = 0
    while len(claimed) < limit and size < world.answer_bytes:
        row = next_claimable(world, queue)
        if row is None:
            break
        size += row.size
        if mode == "receive_and_delete":
            row.delivery_count += 1
            queue.rows.remove(row)
            if row.publication and row.publication.asked["key"]:
                queue.finished[row.seq] = Finished(row, "completed", world.now, "")
            else:
                row.failures = []
            world.taken[row.seq] = row
        else:
            until = world.now + (lease_ms or queue.lock_duration_ms)
            _lock(world, row, until, tokens, len(claimed))
            row.remote = remote
        claimed.append(row.received())
    if per_group > 1:
        claimed = _with_followers(world, queue, claimed, limit, per_group, later_tokens)
    if claimed and attempt_id:
        lifetime = max(queue.lock_duration_ms, ATTEMPT_MS)
        world.attempts[queue.id, attempt_id] = (
            mode,
            claimed,
            world.now + lifetime,
            world.answers,
            False,
        )
    return claimed


def _with_followers(world, queue, claimed, limit, per_group, tokens):
    """The groups take turns until the batch is full. Each ends before a message that is not new."""
    heads = [queue.row(each["seq_number"]) for each in claimed]
    if any(head.delivery_count > 1 for head in heads):
        return claimed
    behind = [
        sorted(
            (row for row in queue.group_of(head) if row.seq > head.seq), key=lambda row: row.seq
        )[: per_group - 1]
        for head in heads
    ]
    fitting = [*filter(None, chain(*zip_longest(*behind)))][: limit - len(heads)]
    batch, index = [], count()
    for head, rows in zip(heads, behind, strict=True):
        batch.append(head.received())
        for row in rows:
            if row not in fitting or row.state != "active" or row.delivery_count:
                break
            _lock(world, row, head.locked_until, tokens, next(index))
            row.follows = True
            batch.append(row.received())
    return batch


def _lock(world: World, row: Row, until: int, tokens: list[str], index: int) -> None:
    row.state = "locked"
    row.locked_until = until
    row.token = tokens[index] if index < len(tokens) else "the engine made no token"
    row.remote = row.follows = False
    row.delivery_count += 1
    assert row.token not in world.tokens, "a token was made twice"
    world.tokens.add(row.token)


def _replay(
    world: World, queue: Queue, mode: str, recorded: tuple[str, list[Any], int, int, bool]
) -> list[dict[str, Any]]:
    if mode != recorded[0]:
        raise Refused("InvalidArgument")
    if mode == "receive_and_delete":
        return recorded[1]
    held = [(queue.row(claim["seq_number"]), claim["lock_token"]) for claim in recorded[1]]
    return [row.received() for row, token in held if row is not None and holds(world, row, token)]


def holds(world: World, row: Row | None, token: str) -> bool:
    """Whether the token holds a live lease: at its deadline it has already expired."""
    return (
        row is not None
        and row.state == "locked"
        and row.token == token
        and row.locked_until > world.now
    )


def receive_deferred(
    world: World, name: str, seqs: list[int], tokens: list[str]
) -> list[dict[str, Any]]:
    queue = world.queue(name)
    claimed: list[dict[str, Any]] = []
    size = 0
    seqs = [seq for seq in seqs if (row := queue.row(seq)) and not 0 < row.expires_at <= world.now]
    named = [row for row in queue.of("deferred") if row.seq in seqs]
    for seq in seqs:
        row = queue.row(seq)
        if row is None or running_in_line(queue, row):
            continue
        if any(other.seq < seq and same_line(queue, other, row) for other in named):
            continue
        if any(other.blocks and other.seq < seq for other in queue.group_of(row)):
            continue
        if row.state == "deferred" and size < world.answer_bytes:
            until = world.now + queue.lock_duration_ms
            _lock(world, row, until, tokens, len(claimed))
            claimed.append(row.received())
            size += row.size
    return claimed


def release(row: Row) -> None:
    """The delivery does not count; the place in line and the failures stay."""
    row.unlock("active")
    row.delivery_count -= 1


def undo(
    world: World, queue_id: int, claimed: list[dict[str, Any]], attempt_id: str, answer: int
) -> int:
    """A receive whose receiver is gone: as if it had never been, unless the attempt was answered
    again since."""
    queue = next((queue for queue in world.queues.values() if queue.id == queue_id), None)
    if queue is None:
        return 0
    if attempt_id:
        recorded = world.attempts.get((queue.id, attempt_id))
        if recorded is None or recorded[2] <= world.now or recorded[3] != answer or recorded[4]:
            return 0
        del world.attempts[queue.id, attempt_id]
        claimed = recorded[1]
    undone = 0
    for message in claimed:
        seq, token = message["seq_number"], message["lock_token"]
        row = queue.row(seq)
        if not token:
            row = world.taken[seq]
            row.delivery_count -= 1
            queue.finished.pop(seq, None)
            insort(queue.rows, row, key=lambda each: each.seq)
            undone += 1
        elif row is not None and (row.state, row.token) == ("locked", token):  # Even if expired.
            release(row)
            undone += 1
    return undone
