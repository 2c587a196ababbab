"""A strict task for real workers of any release. Its services list their calls in the file `calls`."""

import threading
from pathlib import Path

import mqlite


def count_call(service: str) -> int:
    with Path("calls").open("a") as file:
        file.write(f"{service}\n")
    return Path("calls").read_text().split().count(service)


def ship() -> None:
    if count_call("ship") == 1:
        raise LookupError("out of stock")


def refund(failures: list[str]) -> None:
    for failure in failures[count_call("refund") - 1 :][:1]:
        if failure == "hangs":
            threading.Event().wait()
        raise TimeoutError("no response")


def deliver(failures: list[str]) -> str:
    """`failures` says for each of the first refunds whether it "hangs" or "raises"."""
    task = mqlite.current_task()
    try:
        task.step("ship", ship)
    except LookupError:
        if Path("broken").exists():
            raise OSError("the handler fails before its step") from None
        task.step("refund", refund, failures)
        return "refunded"
    return "shipped"
