"""The queues, each with the worker configuration that its documentation names as fast.

All log only warnings, and keep results if they can. Each has one of two durabilities, which the
table of figures names:

- It *flushes*, so that an acknowledged write survives a power failure. These are mqlite's default, SQLite's
  FULL, Redis's `appendfsync always`, and PostgreSQL's default. The others' claims are flushed too. Ours are
  not, so a power failure can undo a lease and repeat a task.
- It survives only the crash of a process. These are mqlite's OFF, SQLite's NORMAL, and Redis's
  `appendfsync everysec`.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

MEASURES = ("enqueue", "drain", "paced")


class Contender(NamedTuple):
    """`workers` are arguments of Python, one text for each program; `{app}` is the module and `{url}`
    the store. Together they run tasks in so many `processes`."""

    module: str
    store: Literal["file", "redis", "postgres", "broker"]
    workers: list[str]
    processes: int = 2
    measures: tuple[str, ...] = MEASURES
    environment: tuple[tuple[str, str], ...] = ()
    delay_ms: int = 0
    """Added to each round trip to PostgreSQL."""
    flushes: bool = False
    """PostgreSQL ignores this, and always flushes."""

    @property
    def durability(self) -> str:
        """The value of the queue's `synchronous`, or of Redis's `appendfsync`."""
        if self.store == "postgres":
            return "synchronous_commit=on"
        if self.store == "redis":
            return "always" if self.flushes else "everysec"
        if self.module == "mqlite_tasks":
            return "NORMAL" if self.flushes else "OFF"
        return "FULL" if self.flushes else "NORMAL"


def ours(store, processes, *, level="warning", **more) -> Contender:
    command = f"-m mqlite worker {{app}}:app --processes {processes} --log-level {level}"
    return Contender("mqlite_tasks", store, [command], processes, **more)


_HUEY = "-m huey.bin.huey_consumer {app}.huey -q -k process -w "
_DRAIN = ("drain",)

FILE, LOGGING, POSTGRES = "mqlite, file", "mqlite, file, default logging", "mqlite, PostgreSQL"
HUEY, PGQUEUER = "huey, Redis", "pgqueuer"
POLLING, STORING = "huey, SQLite, polling every 3 ms", "pgqueuer, storing result and arguments"
CONTENDERS = {
    FILE: ours("file", 1),
    LOGGING: ours("file", 1, level="info", measures=_DRAIN),
    "huey, SQLite": Contender("huey_tasks", "file", [_HUEY + "2"]),
    POLLING: Contender(  # By default it pauses for at least 100 ms, which saves processor time.
        "huey_tasks", "file", [_HUEY + "2 -d 0.003 -m 0.003 -b 1"], measures=("paced",)
    ),
    "mqlite, HTTP": ours("broker", 1),
    HUEY: Contender("huey_tasks", "redis", [_HUEY + "4"], 4),
    "Dramatiq, Redis": Contender("dramatiq_tasks", "redis", ["-m dramatiq {app} -p 2"]),
    "taskiq, Redis": Contender(
        "taskiq_tasks", "redis", ["-m taskiq worker {app}:broker --workers 2 --log-level WARNING"]
    ),
    "Celery, Redis": Contender(
        "celery_tasks",
        "redis",
        ["-m celery -A {app} worker -c 2 --prefetch-multiplier 128 -l WARNING"],
    ),
    "RQ, Redis": Contender(
        "rq_tasks", "redis", ["-m rq.cli worker -q -w rq.worker.SimpleWorker -u {url}"] * 2
    ),
    POSTGRES: ours("postgres", 2),
    f"{POSTGRES}, async tasks": ours(
        "postgres", 2, measures=_DRAIN, environment=(("BENCH_ASYNC", "1"),)
    ),
    PGQUEUER: Contender("pgqueuer_tasks", "postgres", ["-m {app}"] * 2),
    STORING: Contender("pgqueuer_storing_tasks", "postgres", ["-m {app}"] * 2, measures=_DRAIN),
    "oban": Contender(
        "oban_tasks",
        "postgres",
        ["-m oban.cli start --dsn {url} --queues default:500 --log-level warning"] * 2,
    ),
    "procrastinate": Contender(
        "procrastinate_tasks",
        "postgres",
        ["-m procrastinate --app={app}.app --log-level warning worker -c 100"] * 2,
    ),
}
FLUSHING = {
    f"{name}, flushing": CONTENDERS[name]._replace(flushes=True)
    for name in (FILE, "mqlite, HTTP", "huey, SQLite", HUEY)
}
CONTENDERS |= FLUSHING
_REALISTIC_FLAGS = {
    POSTGRES: "--concurrency {}",
    PGQUEUER: "",
    STORING: "",
    "oban": "--queues default:{}",
    "procrastinate": "-c {}",
}
REALISTIC = {
    f"{name}, realistic, {2 * slots} at a time, +{delay_ms} ms": CONTENDERS[name]._replace(
        workers=[f"{command} {flags.format(slots)}" for command in CONTENDERS[name].workers],
        environment=(("BENCH_SLOTS", str(slots)),),
        measures=CONTENDERS[name].measures if slots == 16 else _DRAIN,
        delay_ms=delay_ms,
    )
    for slots in (16, 100)
    for delay_ms in (0, 2)
    for name, flags in _REALISTIC_FLAGS.items()
}
CONTENDERS |= REALISTIC
SHORT = {
    FILE: MEASURES,
    LOGGING: _DRAIN,
    HUEY: MEASURES,
    "huey, SQLite": MEASURES,
    **{f"{name}, flushing": MEASURES for name in (FILE, HUEY, "huey, SQLite")},
    POLLING: ("paced",),
    "Dramatiq, Redis": _DRAIN,
    "taskiq, Redis": _DRAIN,
    POSTGRES: MEASURES,
    PGQUEUER: MEASURES,
    "oban": MEASURES,
}
"""What the goals and the README need. Celery and RQ drain several times slower than these three on Redis."""
