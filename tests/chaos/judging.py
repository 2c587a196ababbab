"""Whether what the processes were told can be true of a queue that keeps its promises."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import Any, Final, NamedTuple

from support.patience import lines

MAX_DELIVERIES: Final = 6
_UNSEEN: Final = 3
"""So many deliveries of one message may have gone to processes that died before they could say so."""
_PATIENCE_S: Final = 3.0
"""A call waits for 5 s; starting again and connecting takes some of them."""

_UNFLUSHED_S: Final = 2.0


@dataclass
class Lease:
    """A delivery. Surely live from `since` to `until`, unless its holder ended it before."""

    queue: str
    seq: int
    body: str
    group: str
    count: int
    asked: float
    since: float
    until: float
    ending: str = ""
    done: float = inf
    """When its holder heard that it was completed."""


class Refusal(NamedTuple):
    """A call that failed because of what befell a broker or the database."""

    doing: str
    reason: str
    text: str
    since: float
    at: float

    def excused(self, cuts: Iterable[tuple[float, float]]) -> bool:
        """Whether it had to fail: its broker was killed, its connection was cut while it committed,
        or the server was away for as long as a call can wait."""
        if self.reason in ("unreachable", "closing") or "broker" in self.text:
            return True
        met = [until - since for since, until in cuts if since < self.at and self.since < until]
        return bool(met) and (self.reason == "unknown" or max(met) > _PATIENCE_S)


@dataclass
class History:
    """What all processes have noted."""

    arrivals: dict[str, tuple[str, ...]]
    """The queues in which what is sent to a name arrives."""
    facts: int = 0
    sent: set[tuple[str, str]] = field(default_factory=set)
    """Queue and body of each message whose sender was told that it is there."""
    mortal: set[str] = field(default_factory=set)
    leases: dict[str, Lease] = field(default_factory=dict)
    refusals: list[Refusal] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    def read(self, notes: Iterable[Path]) -> None:
        for path in notes:
            for line in lines(path):
                what, *facts = json.loads(line)
                self.facts += 1
                getattr(self, f"_{what}")(*facts)

    def _ready(self, at: float) -> None:
        pass

    def _sending(self, to: str, bodies: list[str], mortal: bool, at: float) -> None:
        if mortal:
            self.mortal.update(bodies)

    def _sent(self, to: str, bodies: list[str], at: float) -> None:
        self.sent.update((queue, body) for queue in self.arrivals[to] for body in bodies)

    def _got(self, queue: str, leases: list[Any], asked: float, at: float) -> None:
        for seq, body, group, count, token, until in leases:
            if token in self.leases:
                self.problems.append(f"the lease {token} on {queue} {seq} was given out twice")
            self.leases[token] = Lease(queue, seq, body, group, count, asked, at, until)

    def _will(self, how: str, tokens: list[str], at: float) -> None:
        for token in tokens:
            lease = self.leases[token]
            if how != "renew":
                lease.ending = how
                lease.until = min(lease.until, at)

    def _did(self, how: str, tokens: list[str], at: float) -> None:
        if how == "complete":
            for token in tokens:
                self.leases[token].done = at

    def _lost(self, how: str, tokens: list[str], at: float) -> None:
        for token in tokens:
            self.leases[token].ending = "lost"

    def _refused(self, *refusal: Any) -> None:
        self.refusals.append(Refusal(*refusal))

    def _fault(self, doing: str, text: str, at: float) -> None:
        self.problems.append(f"{doing} failed: {text}")

    def judge(
        self,
        left: set[tuple[str, str]],
        cuts: Iterable[tuple[float, float]],
        crashes: Iterable[tuple[float, float]],
    ) -> list[str]:
        """What is wrong, where these messages are still there at the end, connections were cut from
        then to then, and the server crashed between these times."""
        for begin, end in crashes:
            self._forget_leases(begin, end)
        cuts = [*cuts]
        self.problems += [str(each) for each in self.refusals if not each.excused(cuts)]
        messages: dict[tuple[str, int], list[Lease]] = defaultdict(list)
        for lease in sorted(self.leases.values(), key=lambda lease: lease.since):
            messages[lease.queue, lease.seq].append(lease)
        self._judge_messages(messages)
        self._judge_lines(messages)
        finished = {
            (lease.queue, lease.body)
            for lease in self.leases.values()
            if lease.ending == "complete"
        }
        self.problems += [f"lost: {each}" for each in sorted(self.sent - finished - left)]
        return self.problems

    def _forget_leases(self, begin: float, end: float) -> None:
        """A claim does not wait for the disk: the latest may be lost, and so may be the lease. The
        server still answers some after it was told to crash."""
        for lease in self.leases.values():
            if begin - _UNFLUSHED_S < lease.since < end:
                lease.until = min(lease.until, max(begin, lease.since))

    def _judge_messages(self, messages: dict[tuple[str, int], list[Lease]]) -> None:
        for (queue, seq), leases in messages.items():
            for one, other in pairwise(leases):
                # What expires is a dead letter, also while somebody has it, and may be redriven.
                mortal = one.body in self.mortal
                if other.since < one.until and other.since < other.until and not mortal:
                    self.problems.append(f"{queue} {seq} was held twice at once: {one}, {other}")
            done = min(lease.done for lease in leases)
            if any(lease.asked > done for lease in leases):
                self.problems.append(f"{queue} {seq} was delivered after it was completed")
        bodies = Counter((queue, leases[0].body) for (queue, _), leases in messages.items())
        self.problems += [f"{each} is there {n} times" for each, n in bodies.items() if n > 1]

    def _judge_lines(self, messages: dict[tuple[str, int], list[Lease]]) -> None:
        """Whoever receives a message does so after all before it in its line have left that."""
        lines: dict[tuple[str, str], list[tuple[int, list[Lease]]]] = defaultdict(list)
        for (queue, seq), leases in messages.items():
            line = "" if queue == "strict" else leases[0].group
            if line or queue == "strict":
                lines[queue, line].append((seq, leases))
        for where, members in lines.items():
            left, last = -inf, 0
            for seq, leases in sorted(members):
                first = leases[0].since
                if left > first:
                    self.problems.append(f"{seq} of {where} has overtaken {last}")
                gone = self._gone(leases)
                if gone > left:
                    left, last = gone, seq

    def _gone(self, leases: list[Lease]) -> float:
        """The earliest time at which the message can have left its line."""
        if leases[0].body in self.mortal:
            return -inf
        return min(
            (
                lease.until
                for lease in leases
                if lease.ending in ("complete", "reject") or lease.count >= MAX_DELIVERIES - _UNSEEN
            ),
            default=inf,
        )
