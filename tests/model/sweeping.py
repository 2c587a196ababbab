"""The model of what happens without a consumer: failures, sweeps, dead letters, recovery."""

from __future__ import annotations

from dataclasses import replace
from itertools import takewhile
from typing import Any

from .sending import finish
from .world import KEY_RETAINED_MS, LIVE, Queue, Refused, Row, World

LEASE_EXPIRED = "delivery lease expired"
NEW_DEAD_LETTER_MS = 24 * 3600 * 1000


def dead_letter(world: World, queue: Queue, row: Row, reason: str) -> None:
    row.unlock("dead_lettered")
    row.reason = reason
    row.dead_since = world.now
    row.blocks = queue.block_on_dead_letter and queue.is_grouped(row)


def fail(
    world: World,
    queue: Queue,
    row: Row,
    delay_ms: int | None,
    visible_at: int,
    *,
    counts: bool = True,
    error: str = "",
) -> int | None:
    """A delivery that was given back, or whose lease ran out or lost its owner; answers when the
    next one is possible."""
    delay = retry_delay(queue, row) if delay_ms is None else delay_ms
    row.failure_count += counts
    if counts:
        row.failures.append((row.failure_count, row.delivery_count, world.now, error))
        row.failures = row.failures[-world.max_failures :]
    if queue.max_counts == "deliveries":
        full = row.delivery_count >= queue.max_delivery_count
    else:
        full = counts and row.failure_count >= queue.max_delivery_count
    if full:
        row.description = error or row.description
        dead_letter(world, queue, row, "MaxDeliveryCountExceeded")
        return None
    if delay:
        row.unlock("scheduled")
        row.visible_at = world.now + delay
        row.sort_at = queue.sort_at(row.visible_at)
    else:
        row.unlock("active")
        row.visible_at = visible_at
        row.sort_at = queue.sort_at(world.now)
    return world.now + delay


def retry_delay(queue: Queue, row: Row) -> int:
    """initial x multiplier^(n-1), capped; spread by (FNV-1a of "id:n" mod 1000001) / 1000000
    into 1 - jitter .. 1 + jitter, and capped again."""
    if not queue.retry_initial_delay_ms:
        return 0
    cap = queue.retry_max_delay_ms or 2**62
    n = row.failure_count + 1
    delay = min(queue.retry_initial_delay_ms * queue.retry_multiplier ** (n - 1), cap)
    hashed = 14695981039346656037
    for byte in f"{row.message_id or row.seq}:{n}".encode():
        hashed = (hashed ^ byte) * 1099511628211 % 2**64
    u = hashed % 1_000_001 / 1_000_000
    return int(min(delay * (1 + (2 * u - 1) * queue.retry_jitter), cap))


def expire_row(world: World, queue: Queue, row: Row) -> None:
    if row.state == "locked" or not 0 < row.expires_at <= world.now:
        return
    if queue.dead_letter_on_expire:
        dead_letter(world, queue, row, "TTLExpired")
    elif row.publication and row.publication.asked["key"]:
        finish(world, queue, row, "canceled", "TTLExpired")
    else:
        queue.rows.remove(row)


def maintain(world: World) -> None:
    """Every pass once, in the documented order."""
    queues = list(world.queues.values())
    for queue in queues:
        reclaim(world, queue, [row for row in queue.of("locked") if row.locked_until <= world.now])
    for queue in queues:
        for row in queue.of("scheduled"):
            if row.visible_at <= world.now:
                row.state = "active"
    for queue in queues:
        for row in queue.of(*LIVE):
            expire_row(world, queue, row)
    _forget(world)
    for queue in queues:
        _bound_dead_letters(world, queue)
        oldest = world.now - (queue.retain_completed_ms or KEY_RETAINED_MS)
        queue.finished = {seq: done for seq, done in queue.finished.items() if done.at > oldest}
    world.ruins = []


def _forget(world: World) -> None:
    now = world.now
    widest = max((queue.dedup_window_ms for queue in world.queues.values()), default=0)
    world.dedup = {key: seen for key, seen in world.dedup.items() if seen[2] > now - widest}
    world.receipts = {key: until for key, until in world.receipts.items() if until > now}
    world.attempts = {key: made for key, made in world.attempts.items() if made[2] > now}


def _bound_dead_letters(world: World, queue: Queue) -> None:
    """By age, by count, by bytes; the oldest go. A dead letter that is young keeps later ones,
    which are younger unless the clock was set back; upstream looks at each."""
    max_age, max_count, max_bytes = (
        _bound(queue.settings[name], world.inherited.get(name, 0))
        for name in ("dlq_max_age_ms", "dlq_max_count", "dlq_max_bytes")
    )
    if max_age:
        for row in takewhile(
            lambda row: row.enqueued_at < world.now - max_age, _oldest_first(queue)
        ):
            is_new = row.dead_since >= world.now - min(max_age, NEW_DEAD_LETTER_MS)
            if row.first_due_at < world.now - max_age and not is_new and not row.blocks:
                queue.rows.remove(row)
    total, full = 0, False
    for place, row in enumerate(_oldest_first(queue)[::-1]):
        total += len(row.body)
        full = full or place >= max_count > 0 or total > max_bytes > 0
        if full and not row.blocks:
            queue.rows.remove(row)


def _bound(own: int, inherited: int) -> int:
    """A queue's own bound, none if it is negative, else the inherited one; 0 is none."""
    return max(own or inherited, 0)


def _oldest_first(queue: Queue) -> list[Row]:
    return sorted(queue.of("dead_lettered"), key=lambda row: row.seq)


def recover(world: World) -> None:
    """On open every lock of the process that had the file is orphaned, but in queues that keep
    leases over a restart."""
    for queue in world.queues.values():
        if not queue.keep_leases:
            reclaim(world, queue, [row for row in queue.of("locked") if not row.remote])


def reclaim(world: World, queue: Queue, rows: list[Row]) -> None:
    spared = [*filter(queue.waits_for_earlier, rows)]
    for row in rows:
        if row in spared:
            row.unlock("active")
            row.delivery_count -= 1
        else:
            fail(world, queue, row, None, row.visible_at, error=LEASE_EXPIRED)


def redrive(world: World, name: str, target: str, limit: int, older_than_ms: int) -> int:
    _check(limit)
    queue = world.queue(name)
    into = world.queue(target) if target and target != name else None
    meant = _meant(world, queue, limit, older_than_ms)
    for row in meant:
        if into is None:
            revive(world, queue, row)
        else:
            queue.rows.remove(row)
            into.rows.append(_copied(world, into, row))
    return len(meant)


def revive(world: World, queue: Queue, row: Row) -> None:
    row.state = "active"
    row.visible_at = queue.sort_at(world.now)
    row.sort_at = row.visible_at
    row.delivery_count = row.failure_count = 0
    row.reason = row.description = ""
    row.dead_since = 0
    row.blocks = False
    if 0 < row.expires_at <= world.now:
        row.expires_at = world.now + row.ttl_ms


def _copied(world: World, into: Queue, row: Row) -> Row:
    """A new message with the same content, and no deadline."""
    copy = replace(
        row, seq=world.take_seq(), enqueued_at=world.now, expires_at=0, ttl_ms=0, failures=[]
    )
    revive(world, into, copy)
    copy.visible_at = copy.first_due_at = world.now
    return copy


def purge(world: World, name: str, limit: int, older_than_ms: int) -> int:
    _check(limit)
    queue = world.queue(name)
    meant = _meant(world, queue, limit, older_than_ms)
    for row in meant:
        queue.rows.remove(row)
    return len(meant)


def _check(limit: int) -> None:
    if limit < 0:
        raise Refused("InvalidArgument")


def _meant(world: World, queue: Queue, limit: int, older_than_ms: int) -> list[Row]:
    dead = _oldest_first(queue)
    if older_than_ms:
        dead = [row for row in dead if row.enqueued_at < world.now - older_than_ms]
    return dead[: limit or None]


def correct(world: World, name: str, seq: int, is_outdated: bool, **changes: Any) -> None:
    """Only this queue's copy changes, and only in the given parts."""
    properties, unset = changes.get("properties", {}), changes.get("unset", [])
    if not ({"body", "subject"} & {*changes} or properties or unset) or {*properties} & {*unset}:
        raise Refused("InvalidArgument")
    row = next((each for each in world.queue(name).rows if each.seq == seq), None)
    if row is None:
        raise Refused("NotFound")
    if row.state == "locked":
        raise Refused("InvalidArgument")
    if is_outdated:
        raise Refused("VersionConflict")
    if len(changes.get("body", b"")) > world.max_bytes:
        raise Refused("MessageTooLarge")
    row.body, row.subject = changes.get("body", row.body), changes.get("subject", row.subject)
    row.properties = {k: v for k, v in (row.properties | properties).items() if k not in unset}
