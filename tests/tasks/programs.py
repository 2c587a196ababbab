"""Generates task programs, and runs them in plain Python for comparison with the queue."""

import asyncio
import random
from collections import Counter
from itertools import count
from textwrap import indent

import mqlite
from tasks.library_errors import ERRORS

METHODS = {
    "step": "astep",
    "sleep": "asleep",
    "wait_signal": "await_signal",
    "gather": "agather",
    "checkpoint": "acheckpoint",
}


class Declined(LookupError):
    def __init__(self, *, code):
        super().__init__(f"declined with {code}")
        self.code = code


def generate(seed, is_async):
    """Returns the source of `program(task, services)`, which returns all that it has seen."""
    rng, numbers = random.Random(seed), count()

    def call(method, arguments):
        name = f"await task.{METHODS[method]}" if is_async else f"task.{method}"
        return f"seen.append({name}({arguments}))"

    def block(depth, loops):
        return indent("\n".join(statement(depth, loops) for _ in range(rng.randint(1, 3))), "    ")

    def statement(depth, loops):
        number = next(numbers)
        name = f'f"{number}{loops}"'
        step = call("step", f"{name}, services.call, {name}, len(seen)")
        kinds = ["step"] * 4 + ["retry", "sleep", "signal", "gather", "checkpoint"]
        kinds += ["try"] * 4 + ["finally", "loop", "if"] if depth else []
        match rng.choice(kinds):
            case "step":
                return step
            case "retry":
                pause = rng.choice(["pass", call("sleep", f'{name} + f" {{n}}", 5')])
                return (
                    f"for n in range(3):\n try:\n  {step}\n  break\n except Exception:\n  {pause}"
                )
            case "sleep":
                return call("sleep", f"{name}, {rng.choice([0, 60])}")
            case "signal":
                return call("wait_signal", rng.choice([f'"sent " + {name}', "'never'"]) + ", 60")
            case "gather":
                shuffle = f"names = services.shuffled({name} + each for each in 'abc')"
                gather = call("gather", f"{name}, map(services.child, names)")
                return f"{shuffle}\n{gather}\nseen[-1] = dict(zip(names, seen[-1]))"
            case "checkpoint":
                return call("checkpoint", "'place', len(seen)")
            case "try":
                caught = rng.choice(["Exception", "Exception", "OSError", "LookupError"])
                ending = rng.choice(["pass", "pass", "pass", "raise"])
                return (
                    f"try:\n{block(depth - 1, loops)}\nexcept {caught} as error:\n"
                    f"    seen.append(describe(error))\n{block(depth - 1, loops)}\n    {ending}"
                )
            case "finally":
                return f"try:\n{block(depth - 1, loops)}\nfinally:\n{block(depth - 1, loops)}"
            case "loop":
                return f"for i{number} in range(2):\n{block(depth - 1, f'{loops}-{{i{number}}}')}"
            case _:
                return f"if len(seen) % 2:\n{block(depth - 1, loops)}"

    guarded = f"try:\n{block(2, '')}\nexcept Exception as error:\n    seen.append(describe(error))"
    head = f"{'async ' * is_async}def program(task, services):\n    seen = []"
    return f"{head}\n{indent(guarded, '    ')}\n{block(2, '')}\n    return seen"


def describe(error):
    if isinstance(error, mqlite.JobFailed | TimeoutError):
        return type(error).__name__
    if kind := vars(error).get("kind"):
        return [type(error).__name__, str(error), repr(ERRORS[kind][1](error))]
    return [repr(error), str(error), vars(error), getattr(error, "errno", None)]


def load(source):
    namespace = {"describe": describe}
    exec(source, namespace)
    return namespace["program"]


class Services:
    """The outside world. A call's outcome depends on how often it has been made."""

    def __init__(self, seed, child=str):
        self.seed, self.child = seed, child
        self.effects, self.children, self._calls = [], Counter(), Counter()
        self._order = random.Random(seed)

    def call(self, name, argument):
        self.effects.append((name, argument))
        self._calls[name] += 1
        rng = random.Random(f"{self.seed} {name} {self._calls[name]}")
        number = rng.randrange(100)
        if number < 15:
            # urllib's body is lost if a `finally` block runs a step before the handler reads it.
            kind = rng.choice([kind for kind in ERRORS if kind != "urllib"])
            try:
                ERRORS[kind][0]()
            except Exception as error:
                error.kind = kind
                raise
        if number < 30:
            raise Declined(code=number) if number % 2 else ConnectionError(number, name)
        return number

    def run_child(self, name):
        self.children[name] += 1
        if random.Random(f"{self.seed} {name}").random() < 0.08:
            raise ValueError(name)
        return name.upper()

    def shuffled(self, items):
        return sorted(items, key=lambda _: self._order.random())


class PlainTask:
    """The methods of a task's context, without a queue."""

    def __init__(self, services):
        self._services = services

    def step(self, name, fn, *args):
        return fn(*args)

    def sleep(self, name, value):
        pass

    checkpoint = sleep

    def wait_signal(self, name, timeout):
        if name == "never":
            raise TimeoutError
        return "yes"

    def gather(self, name, calls):
        results = []
        for call in calls:
            try:
                results.append(self._services.run_child(call))
            except ValueError:
                results.append(None)
        if None in results:
            raise mqlite.JobFailed(None)
        return results

    def __getattr__(self, name):
        async def method(*args):
            return getattr(self, name.removeprefix("a"))(*args)

        return method


def run_plainly(program, seed):
    """Returns the program's result or the name of its error, and its effects."""
    services = Services(seed)
    try:
        result = program(PlainTask(services), services)
        result = asyncio.run(result) if asyncio.iscoroutine(result) else result
    except Exception as error:
        # A job's error names the first member of a group.
        result = type(getattr(error, "exceptions", [error])[0]).__name__
    return result, services.effects, services.children
