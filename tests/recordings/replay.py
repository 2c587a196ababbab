"""Replays BlockQueue's recorded conversations against a server, and prints what differs."""

from __future__ import annotations

import argparse
import contextlib
import datetime
import http.client
import json
import re
import secrets
import sys
import time
import urllib.parse
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from recordings import read

PARALLEL = 8  # scenarios are independent; most of them wait, few compute
SOCKET_TIMEOUT_S = 75  # the longest poll is 60 s
RETRY_EVERY_S = 0.05  # between two tries of a step with `within_ms`
HEAD_START_S = 0.3  # for a waiting request, before the steps in `during` begin
PROBLEM_TYPE = "https://blockqueue.dev/problems/"
VARIABLE = re.compile(r"\$\{(\w+)\}")
UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,9})?Z")


class Difference(Exception):
    """The server's response is not what the scenario expects."""


@dataclass
class Response:
    status: int
    headers: dict[str, str]  # names in lower case, repeated ones joined with ", "
    content: bytes
    took_ms: float

    def json(self) -> Any:
        try:
            return json.loads(self.content)
        except ValueError:
            raise Difference(f"body is not JSON: {self.excerpt()}") from None

    def excerpt(self) -> str:
        return " ".join(self.content[:200].decode(errors="replace").split())


class RealTime:
    """The time of a server on its own clock. The tests substitute an injected clock."""

    def now(self) -> float:
        return time.time()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def before_request(self) -> None:
        """Real time passes between two requests anyway."""

    @contextlib.contextmanager
    def waiting(self, start: Callable[[], Future[Response]]) -> Iterator[Future[Response]]:
        """Starts a long poll, which is asleep when the block begins."""
        response = start()
        time.sleep(HEAD_START_S)
        yield response


@dataclass
class Run:
    """One scenario being replayed: where to, and the values saved so far."""

    base: urllib.parse.SplitResult
    headers: dict[str, str]
    time: RealTime
    saved: dict[str, Any] = field(default_factory=lambda: {"u": secrets.token_hex(5)})


def fill(value: Any, saved: dict[str, Any], quote: Callable[[str], str] = str) -> Any:
    """Replace `${name}` everywhere, and build the generated texts (`$text`) and lists (`$each`)."""
    if isinstance(value, str):
        whole = VARIABLE.fullmatch(value)
        if whole:  # alone, a saved value keeps its JSON type
            return lookup(whole[1], saved)
        return VARIABLE.sub(lambda m: quote(str(lookup(m[1], saved))), value)
    if isinstance(value, list):
        return [fill(item, saved) for item in value]
    if isinstance(value, dict):
        if "$text" in value:
            parts = (
                part if isinstance(part, str) else part[0] * part[1] for part in value["$text"]
            )
            return "".join(fill(part, saved) for part in parts)
        if "$each" in value:
            count, item = value["$each"]
            return [fill(item, saved | {"i": str(i)}) for i in range(count)]
        return {fill(key, saved): fill(item, saved) for key, item in value.items()}
    return value


def lookup(name: str, saved: dict[str, Any]) -> Any:
    if name not in saved:
        raise Difference(f"no value for ${{{name}}}: an earlier response lacked it")
    return saved[name]


def at_pointer(document: Any, pointer: str) -> Any:
    for key in pointer.split("/")[1:]:
        document = document[int(key)] if isinstance(document, list) else document[key]
    return document


def save(wanted: dict[str, str], response: Response, run: Run) -> None:
    for name, pointer in wanted.items():
        run.saved.pop(name, None)
        # If it is not there, the step that needs the value reports that.
        with contextlib.suppress(ValueError, LookupError, TypeError):
            run.saved[name] = at_pointer(json.loads(response.content), pointer)


def compare(want: Any, got: Any, at: str = "") -> None:
    """Raise Difference, naming the JSON pointer, unless `got` fits the pattern `want`."""
    if isinstance(want, dict) and "$" in want:
        MATCHERS[want["$"]](want, got, at or "/")
    elif isinstance(want, dict) and isinstance(got, dict):
        compare_object(want, got, at)
    elif isinstance(want, list) and isinstance(got, list):
        if len(want) != len(got):
            raise Difference(
                f"{at or '/'}: expected {len(want)} items, got {len(got)}: {shorten(got)}"
            )
        for i, (a, b) in enumerate(zip(want, got, strict=True)):
            compare(a, b, f"{at}/{i}")
    elif want != got or isinstance(want, bool) != isinstance(got, bool):
        raise Difference(f"{at or '/'}: expected {shorten(want)}, got {shorten(got)}")


def compare_object(want: dict[str, Any], got: dict[str, Any], at: str) -> None:
    for key, pattern in want.items():
        if key in ("$more", "$none"):
            continue
        if key not in got:
            raise Difference(f"{at}/{key}: missing")
        compare(pattern, got[key], f"{at}/{key}")
    unexpected = got.keys() - want.keys()
    if want.get("$more"):
        unexpected &= set(want.get("$none", ()))
    if unexpected:
        raise Difference(f"{at or '/'}: unexpected {', '.join(sorted(unexpected))}")


def is_text(want: dict[str, Any], got: Any, at: str) -> None:
    if not isinstance(got, str) or not got or not re.search(want.get("like", ""), got):
        raise Difference(f"{at}: expected {want['$']} {want.get('like', '')}, got {shorten(got)}")


def is_uuid(want: dict[str, Any], got: Any, at: str) -> None:
    if not isinstance(got, str) or not UUID.fullmatch(got):
        raise Difference(f"{at}: expected a UUID, got {shorten(got)}")


def is_int(want: dict[str, Any], got: Any, at: str) -> None:
    if type(got) is not int:
        raise Difference(f"{at}: expected an integer, got {shorten(got)}")


def is_time(want: dict[str, Any], got: Any, at: str) -> None:
    """An RFC 3339 time in UTC; with `since` and `ms`, one that lies that many milliseconds after it."""
    is_text(want, got, at)
    if not TIME.fullmatch(got):
        raise Difference(f"{at}: expected an RFC 3339 time in UTC, got {shorten(got)}")
    if "since" in want:
        low, high = want["ms"]
        after = (moment(got) - moment(want["since"])) / datetime.timedelta(milliseconds=1)
        if not low <= after <= high:
            raise Difference(
                f"{at}: expected {low} to {high} ms after {want['since']}, got {got} ({after:.0f} ms)"
            )


def moment(text: str) -> datetime.datetime:
    return datetime.datetime.fromisoformat(text)


def is_set(want: dict[str, Any], got: Any, at: str) -> None:
    """The patterns in `of`, each fitting one item, in any order."""
    if not isinstance(got, list) or len(got) != len(want["of"]):
        raise Difference(f"{at}: expected {len(want['of'])} items in any order, got {shorten(got)}")
    left = list(got)
    for pattern in want["of"]:
        found = next((i for i, item in enumerate(left) if fits(pattern, item)), None)
        if found is None:
            raise Difference(
                f"{at}: expected an item like {shorten(pattern)}, left are {shorten(left)}"
            )
        del left[found]


def fits(pattern: Any, got: Any) -> bool:
    try:
        compare(pattern, got)
    except Difference:
        return False
    return True


MATCHERS: dict[str, Callable[[dict[str, Any], Any, str], None]] = {
    "any": lambda want, got, at: None,
    "text": is_text,
    "token": is_text,
    "uuid": is_uuid,
    "int": is_int,
    "time": is_time,
    "set": is_set,
}


def shorten(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 200 else text[:200] + "..."


def check(expect: dict[str, Any], response: Response) -> None:
    if response.status != expect["status"]:
        raise Difference(
            f"expected status {expect['status']}, got {response.status} {response.excerpt()}".rstrip()
        )
    headers = dict(expect.get("headers", {}))
    if "problem" in expect:
        headers.setdefault("content-type", "application/problem+json")
        compare(problem(expect), response.json())
    if "body" in expect:
        headers.setdefault("content-type", "application/json")
        compare(expect["body"], response.json())
    if "text" in expect:
        compare(expect["text"], response.content.decode(errors="replace"))
    for name, pattern in headers.items():
        compare(pattern, response.headers.get(name), f"header {name}")
    low, high = expect.get("took_ms", [0, float("inf")])
    if not low <= response.took_ms <= high:
        raise Difference(
            f"expected a response after {low} to {high} ms, it took {response.took_ms:.0f}"
        )


def problem(expect: dict[str, Any]) -> dict[str, Any]:
    """The RFC 9457 document that `"problem": CODE` stands for; extension members are welcome."""
    code, status = expect["problem"], expect["status"]
    document = {
        "type": PROBLEM_TYPE + code,
        "title": http.client.responses[status],
        "status": status,
        "code": code,
    }
    return document | {"detail": {"$": "text"}, "$more": True}


def send(request: dict[str, Any], run: Run) -> Response:
    path = fill(request["path"], run.saved, lambda text: urllib.parse.quote(text, safe=""))
    headers = run.headers | fill(request.get("headers", {}), run.saved)
    content = None
    if "body" in request:
        content = json.dumps(fill(request["body"], run.saved), ensure_ascii=False).encode()
    elif "raw_body" in request:
        content = fill(request["raw_body"], run.saved).encode("utf-8", "surrogateescape")
    if content is not None:
        headers = {"Content-Type": "application/json"} | headers
    secure = run.base.scheme == "https"
    kind = http.client.HTTPSConnection if secure else http.client.HTTPConnection
    connection = kind(run.base.hostname or "", run.base.port, timeout=SOCKET_TIMEOUT_S)
    started = run.time.now()
    try:
        # A server may refuse a large body, and respond, before it has read all of it.
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            connection.request(
                request["method"], run.base.path.rstrip("/") + path, content, headers
            )
        reply = connection.getresponse()
        fields: dict[str, str] = {}
        for name, value in reply.getheaders():
            name = name.lower()
            fields[name] = f"{fields[name]}, {value}" if name in fields else value
        return Response(reply.status, fields, reply.read(), (run.time.now() - started) * 1000)
    except (OSError, http.client.HTTPException) as error:
        raise Difference(f"no response: {type(error).__name__} {error}") from None
    finally:
        connection.close()


def send_while(request: dict[str, Any], steps: list[dict[str, Any]], run: Run) -> Response:
    """Send a request that waits, and perform other steps before its response."""
    with ThreadPoolExecutor(1) as background:
        with run.time.waiting(lambda: background.submit(send, request, run)) as response:
            for step in steps:
                perform(step, run)
        return response.result()


def exchange(step: dict[str, Any], run: Run) -> None:
    """Send the request; the response must fit one of the expectations, the first being the recorded one."""
    run.time.before_request()
    run.saved["now"] = datetime.datetime.fromtimestamp(run.time.now(), datetime.UTC).isoformat()
    if "during" in step:
        response = send_while(step["request"], step["during"], run)
    else:
        response = send(step["request"], run)
    save(step.get("save", {}), response, run)
    expected = step["expect"] if isinstance(step["expect"], list) else [step["expect"]]
    first: Difference | None = None
    for expect in expected:
        try:
            return check(fill(expect, run.saved), response)
        except Difference as difference:
            first = first or difference
    assert first
    raise first


def walk(step: dict[str, Any], run: Run) -> None:
    """Follow `next_cursor` to the last page; all items that hold this run's mark must fit `expect`."""
    found, cursor, path = [], "", step["walk"]
    while True:
        response = send(
            {"method": "GET", "path": path + (cursor and "&cursor=" + urllib.parse.quote(cursor))},
            run,
        )
        check({"status": 200}, response)
        page = response.json()["data"]
        found += [item for item in page[step["items"]] if run.saved["u"] in json.dumps(item)]
        cursor = page.get("next_cursor", "")
        if not cursor:
            return compare(fill(step["expect"], run.saved), found)


def perform(step: dict[str, Any], run: Run) -> None:
    if "sleep_ms" in step:
        return run.time.sleep(step["sleep_ms"] / 1000)
    action = walk if "walk" in step else exchange
    deadline = run.time.now() + step.get("within_ms", 0) / 1000
    while True:
        try:
            return action(step, run)
        except Difference:
            if run.time.now() >= deadline:
                raise
        run.time.sleep(RETRY_EVERY_S)


def replay(
    scenario: dict[str, Any],
    base: urllib.parse.SplitResult,
    headers: dict[str, str],
    time: RealTime,
) -> str | None:
    """Run one scenario; None when every step agrees, else the step and its difference."""
    run = Run(base, headers, time)
    for number, step in enumerate(scenario["steps"], 1):
        try:
            perform(step, run)
        except (Difference, LookupError, TypeError, ValueError) as difference:
            request = step.get("request", {"method": "GET", "path": step.get("walk", "")})
            what = difference if isinstance(difference, Difference) else repr(difference)
            return f"step {number} {request['method']} {request['path']}: {what}"
    return None


def main() -> int:
    parser = argparse.ArgumentParser(
        description="Replay recorded HTTP scenarios and say what differs."
    )
    parser.add_argument("base", metavar="BASE_URL")
    parser.add_argument(
        "--header", action="append", default=[], help="sent with every request, 'Name: value'"
    )
    parser.add_argument("--only", default="", metavar="REGEX", help="scenarios whose name matches")
    options = parser.parse_args()
    headers = {
        name.strip(): value.strip()
        for name, _, value in (line.partition(":") for line in options.header)
    }
    scenarios = [s for s in read("blockqueue_http.jsonl") if re.search(options.only, s["name"])]
    base = urllib.parse.urlsplit(options.base)
    differing = 0
    with ThreadPoolExecutor(PARALLEL) as pool:
        # Started from the end, where the slowest stand; reported in the order of the file.
        started = [pool.submit(replay, s, base, headers, RealTime()) for s in reversed(scenarios)]
        for scenario, outcome in zip(scenarios, reversed(started), strict=True):
            if difference := outcome.result():
                differing += 1
                print(f"{scenario['name']}: {difference}", flush=True)
    print(f"{len(scenarios) - differing} of {len(scenarios)} scenarios agree")
    return 1 if differing or not scenarios else 0


if __name__ == "__main__":
    sys.exit(main())
