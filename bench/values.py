"""What a job's values cost in this checkout, compared with another revision.

    python -m bench.values REVISION [--rounds 15] [WORD]

Each figure counts whole jobs in a second of processor time: the enqueue, a worker in the same process
and the reading of the result, on a file without flushes. WORD selects the cases that have it.
"""

from __future__ import annotations

import argparse

from bench.harness import print_table
from bench.revisions import ROOT, compare, program, source_of

PROGRAM = """
import datetime, json, sys, tempfile, threading, time
import mqlite, pydantic

class Line(pydantic.BaseModel):
    id: int
    text: str
    at: datetime.datetime
    price: float = 0
    tags: list[str] = []

now = datetime.datetime.now(datetime.UTC)
VALUES = {
    "a small dict": ({"id": 7, "name": "text", "tags": ["a", "b"]}, dict, 300),
    "100 models": ([Line(id=n, text="text", at=now, price=n) for n in range(100)], list[Line], 40),
    "1 MiB of text": ("x" * 1_040_000, str, 10),
    "1 MiB of rows": ([{"id": n, "text": "x" * 80} for n in range(10_000)], list[dict], 3),
}
folder = tempfile.TemporaryDirectory()
path = folder.name + "/jobs.db"
app = mqlite.App(lambda: mqlite.open(path, synchronous="OFF", max_result_bytes=1 << 20))
cases = {}

def declare(kind, value, annotation, count):
    def argument(given: annotation): ...
    def result() -> annotation: return value
    def step(): mqlite.current_task().step("a", result)
    def checkpoint(): mqlite.current_task().checkpoint("a", value)
    for function in argument, result, step, checkpoint:
        name = f"{function.__name__}, {kind}"
        cases[name] = app.task(function, name=name), [value] * (function is argument), count

for kind, described in VALUES.items():
    declare(kind, *described)

@app.task
def double(number: int) -> int: return 2 * number

@app.task
def parent(): mqlite.current_task().gather("all", [double.job(n) for n in range(10_000)])

cases |= {"small numbers": (double, [1], 300), "a gather of 10,000": (parent, [], 1)}
worker = threading.Thread(target=app.run, kwargs={"handle_signals": False})
worker.start()
for _ in sys.stdin:
    rates = {}
    for name, (task, arguments, count) in cases.items():
        if WORD in name:
            began = time.process_time()
            for _ in range(count):
                task.enqueue(*arguments).result()
            jobs = 10_000 if task is parent else count
            rates[name] = jobs / (time.process_time() - began)
    print(json.dumps(rates), flush=True)
app.stop()
worker.join()
app.close()
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("revision")
    parser.add_argument("word", nargs="?", default="")
    parser.add_argument("--rounds", type=int, default=15)
    arguments = parser.parse_args()
    code = f"WORD = {arguments.word!r}\n{PROGRAM}"
    with (
        source_of(arguments.revision) as source,
        program(source, code) as theirs,
        program(ROOT / "src", code) as ours,
    ):
        print_table([*compare(theirs, ours, arguments.rounds)])


if __name__ == "__main__":
    main()
