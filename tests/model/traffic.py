"""Actions: sending and receiving."""

from __future__ import annotations

from typing import Any

import mqlite
from mqlite.engine.messages import receive as engine_receive, undo_claims
from mqlite.engine.messages.claimed import ClaimedMessages

from . import claiming, sending, settling
from .acting import Acting
from .beside import fields, received
from .strategies import milliseconds


class Traffic(Acting):
    def send(self, to: str, draft: dict[str, Any], at: int | None, ttl: int | None) -> None:
        self.sent.append((to, draft))
        arguments = {**draft}
        arguments["group_id"] = arguments.pop("group")
        self.both(
            lambda: self.mq.send(to, at=_time(at), ttl=_time(ttl), **arguments),
            lambda _: sending.send(self.world, to, [draft], self.at(at), ttl or 0)[0],
        )

    def send_again(self, pick: int, offset: int | None, changed: bool) -> None:
        """What was sent before, perhaps with another body, perhaps just when its dedup window
        ends."""
        if self.sent:
            to, draft = self.sent[-1 - pick % len(self.sent)]
            queue = self.world.queues.get(to)
            known = self.world.dedup.get((queue.id, sending.key(draft))) if queue else None
            if known and offset is not None:
                self.beside.set_time(known[2] + queue.dedup_window_ms + offset)
            self.send(to, draft | {"body": b"other"} if changed else draft, None, None)

    def send_batch(
        self, to: str, drafts: list[dict[str, Any]], at: int | None, ttl: int | None
    ) -> None:
        messages = [
            mqlite.OutMessage(
                group_id=draft["group"], **{k: draft[k] for k in draft if k != "group"}
            )
            for draft in drafts
        ]
        self.both(
            lambda: self.mq.send_batch(to, messages, at=_time(at), ttl=_time(ttl)),
            lambda _: sending.send(self.world, to, drafts, self.at(at), ttl or 0),
        )

    def fill(self, lines: list[tuple[str, int, int]], ms: int) -> None:
        """Messages that the busiest queue takes, none like another, a moment later."""
        self.beside.set_time(self.world.now + ms)
        queue = self.world.queues.get("a")
        grouped = queue is not None and queue.ordering_mode == "group_fifo"
        drafts = [
            {
                "body": f"{self.world.last_seq} {i}".encode().ljust(size),
                "group": group or ("g" if grouped else ""),
                "priority": priority,
            }
            for i, (group, priority, size) in enumerate(lines)
        ]
        self.send_batch("a", drafts, None, None)

    def at(self, ms: int | None) -> int:
        return 0 if ms is None else self.world.now + ms

    def cancel(self, name: str, pick: int) -> None:
        seq = self.seq(name, "scheduled", pick)
        self.both(
            lambda: self.mq.cancel(name, seq), lambda _: sending.cancel(self.world, name, seq)
        )

    def deliver_now(self, name: str, pick: int) -> None:
        seq = self.seq(name, "scheduled", pick)
        self.both(
            lambda: self.mq.deliver_now(name, [seq, seq]),
            lambda _: sending.deliver_now(self.world, name, seq),
        )

    # Receiving

    def receive(self, name: str, limit: int, mode: str, attempt: str) -> None:
        self._receive(
            lambda: self.mq.receive(name, max_messages=limit, mode=mode, attempt_id=attempt),
            (name, limit, mode, attempt, 0),
        )

    def receive_for_a_while(self, limit: int, lease: int, remote: bool) -> None:
        caller = engine_receive.ClaimCaller(is_remote=remote)
        claim = engine_receive.claim("a", limit, lease_ms=lease, caller=caller)
        self._receive(
            lambda: self.mq.core.store.run(claim),
            ("a", limit, "peek_lock", "", lease),
            remote=remote,
        )

    def receive_followers(self, lines: list, per_group: int, then: str, pick: int) -> None:
        """A batch handler's claim, which may end with a partial completion or a kill."""
        self.fill(lines * 3, 0)
        claim = engine_receive.claim("a", 9, per_group=per_group)
        known = len(self.leases)
        self._receive(
            lambda: self.mq.core.store.run(claim), ("a", 9, "peek_lock", "", 0), per_group=per_group
        )
        leases = [(seq, token) for _, seq, token in self.leases[known:]]
        if then == "kill":
            self.restart(crash=True)
        elif then == "complete" and leases:
            del leases[pick % len(leases)]
            self.both(
                lambda: [(r.seq_number, r.ok) for r in self.mq.complete_batch("a", leases)],
                lambda _: settling.complete_batch(self.world, "a", leases),
                wakes_exactly=False,
            )

    def _receive(
        self, real: Any, arguments: tuple[str, int, str, str, int], **options: Any
    ) -> None:
        name = arguments[0]
        answer = self.both(
            lambda: list(map(fields, real())),
            lambda answer: received(
                claiming.claim(self.world, *arguments, tokens=_tokens(answer), **options),
                self.world.now,
            ),
            wakes_exactly=False,
        )
        self._remember(name, answer)
        mode, attempt = arguments[2:4]
        if answer:
            queue = self.world.queue(name)
            if attempt == "" and claiming.next_claimable(self.world, queue):
                assert self.beside.woken[queue.id], "what was left behind wakes nobody"
            if mode == "peek_lock":
                leases = [(m["seq_number"], m["lock_token"]) for m in answer]
                self.batches.append((name, attempt, leases))

    def receive_deferred(self, name: str, some: list[int]) -> None:
        seqs = [self.seq(name, "deferred", pick) for pick in some]
        answer = self.both(
            lambda: list(map(fields, self.mq.receive_deferred(name, seqs))),
            lambda answer: received(
                claiming.receive_deferred(self.world, name, seqs, _tokens(answer)), self.world.now
            ),
        )
        self._remember(name, answer)

    def _remember(self, name: str, answer: list[dict[str, Any]] | None) -> None:
        for message in answer or []:
            if "lock_token" in message:
                self.leases.append((name, message["seq_number"], message["lock_token"]))

    def consume(self, limit: int, mode: str, attempt: bool) -> None:
        self.receive("a", limit, mode, f"attempt {len(self.batches)}" if attempt else "")

    def receive_again(self, pick: int, mode: str, offset: int | None) -> None:
        """The same attempt once more, perhaps just when its leases run out."""
        tried = [batch for batch in self.batches if batch[1]]
        if tried:
            name, attempt, leases = tried[-1 - pick % len(tried)]
            self._at_deadline(name, leases[0][0], offset)
            self.receive(name, 1, mode, attempt)

    def _at_deadline(self, name: str, seq: int, offset: int | None) -> None:
        queue = self.world.queues.get(name)
        row = queue.row(seq) if queue else None
        if row and row.locked_until and offset is not None:
            self.beside.set_time(row.locked_until + offset)

    def fetch(self, some: list[int]) -> None:
        self.receive_deferred("a", some)

    def receive_in_vain(self, name: str, limit: int, mode: str, attempt: str) -> None:
        """Its receiver is gone before it hears of it; `undo` comes later."""
        claims: list[ClaimedMessages] = []

        def real() -> ClaimedMessages:
            operation = engine_receive.claim(name, limit, mode=mode, attempt_id=attempt)
            claims.append(self.mq.core.store.run(operation))
            return claims[0]

        self._receive(real, (name, limit, mode, attempt, 0))
        if claims and claims[0] and not claims[0].replayed:
            self.unheard.append((name, claims[0], self.world.answers))

    def undo(self, pick: int, offset: int | None) -> None:
        """Perhaps just when its leases run out."""
        if self.unheard:
            name, claimed, answer = self.unheard.pop(-1 - pick % len(self.unheard))
            self._at_deadline(name, claimed[0].seq_number, offset)
            undoing = undo_claims.make_undo_operation(claimed)
            messages = [{"lock_token": "", **fields(message)} for message in claimed]
            self.both(
                lambda: self.mq.core.store.run(undoing),
                lambda _: claiming.undo(
                    self.world, claimed.queue_id, messages, claimed.attempt_id, answer
                ),
            )


def _time(ms: int | None) -> Any:
    return None if ms is None else milliseconds(ms)


def _tokens(answer: Any) -> list[str]:
    return [m.get("lock_token", "") for m in answer] if isinstance(answer, list) else []
