"""mqlite's messages next to JetStream, RabbitMQ and pgmq, in interleaved rounds.

    python3.13 -m venv .cache/peers
    .cache/peers/bin/pip install -r bench/message_peers/requirements.txt -e '.[postgres,broker]'
    sh tools/get_programs.sh postgresql
    micromamba create -y -p "$PWD/.cache/brokers" -c conda-forge rabbitmq-server=4.2.5
    GOBIN="$PWD/.cache/brokers/bin" go install github.com/nats-io/nats-server/v2@v2.15.3
    PATH="$PWD/.cache/brokers/bin:$PATH" .cache/peers/bin/python -m bench.message_peers

That build needs Go 1.26. Any `nats-server`, and any RabbitMQ 4 with its `epmd`, on PATH will do.
A side that lacks its server or client is skipped. Each round starts empty servers on 127.0.0.1,
and each measurement has new queues.

All clients are async, run on uvloop, and exchange 200 bytes of JSON. They wait for the confirmation
of every send, and acknowledge every message after its handler. A message that is missing, repeated
or out of order fails its measurement.
"""

from __future__ import annotations

import argparse
import sys
from collections import defaultdict
from contextlib import ExitStack
from importlib.util import find_spec

from bench.harness import median_and_range
from bench.message_peers.measures import MEASURES, run
from bench.message_peers.servers import SIDES, Server, delayed

DURABILITY = """
No side flushes before it confirms a send, so a confirmed message survives a crash of the server, but
not a power failure. An exact match is impossible: the sides flush at different times afterwards, and
only mqlite and pgmq confirm acknowledgements. With the others, a crash can repeat more messages.
"""
FLUSHING = """
Every side but RabbitMQ flushes before it confirms a send, so a confirmed message survives a power
failure. This is mqlite's default. RabbitMQ's classic queues cannot do that; compare them without
--flush too. Only mqlite and pgmq confirm acknowledgements.
"""


def start(
    names: list[str], stack: ExitStack, notes: dict[str, str], flushes: bool
) -> dict[str, Server]:
    servers = {}
    for name in names:
        side = SIDES[name]
        try:
            if missing := [each for each in ("uvloop", *side.libraries) if not find_spec(each)]:
                raise FileNotFoundError(f"{missing[0]} is not installed")
            servers[name] = side.start(stack, flushes)
            notes[name] = servers[name].settings
        except FileNotFoundError as error:
            notes[name] = f"skipped: {error}; see --help"
            print(f"{name}: {notes[name]}", file=sys.stderr)
    return servers


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", action="append", choices=SIDES, help="may be repeated")
    parser.add_argument("--measure", action="append", choices=MEASURES, help="may be repeated")
    parser.add_argument(
        "--rounds", type=int, default=5, help="the figures are their medians and ranges"
    )
    parser.add_argument("--delay", type=float, default=0, help="ms to add to each round trip")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the message counts")
    parser.add_argument("--flush", action="store_true", help="confirm only what is on the drive")
    options = parser.parse_args()
    names = [name for name in SIDES if name in (options.only or SIDES)]
    kinds = [kind for kind in MEASURES if kind in (options.measure or MEASURES)]
    found: dict[tuple[str, str], list[float]] = defaultdict(list)
    failed: dict[tuple[str, str], str] = {}
    notes: dict[str, str] = {}
    for number in range(options.rounds):
        with ExitStack() as stack:
            servers = start(names[::-1] if number % 2 else names, stack, notes, options.flush)
            servers = {name: delayed(each, options.delay, stack) for name, each in servers.items()}
            for kind, name in ((kind, name) for kind in kinds for name in servers):
                try:
                    figures = run(kind, servers[name], options.scale)
                except Exception as error:
                    failed[kind, name] = repr(error)
                    print(f"{name}, {kind}: {error!r}", file=sys.stderr)
                    continue
                print(f"{name}, {kind}:", *(f"{each:.5g}" for each in figures), file=sys.stderr)
                for row, figure in zip(MEASURES[kind].rows, figures, strict=False):
                    found[row, name].append(figure)

    def cell(kind: str, row: str, name: str) -> str:
        if (kind, name) in failed:
            return "**failed**"
        if values := found[row, name]:
            return median_and_range(values, ".1f" if kind in ("latency", "first") else ",.0f")
        return "" if name in servers else "skipped"

    print("| messages a second |", " | ".join(names), "|\n" + "|---" * (1 + len(names)) + "|")
    for kind in kinds:
        for row in MEASURES[kind].rows:
            print(f"| {row} |", " | ".join(cell(kind, row, name) for name in names), "|")
    print(
        FLUSHING if options.flush else DURABILITY,
        *(f"- {name}: {notes[name]}" for name in names),
        sep="\n",
    )
    if failed:
        sys.exit("\n".join(f"{name}, {kind} failed: {why}" for (kind, name), why in failed.items()))


main()
