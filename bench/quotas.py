"""How much of its API's quota examples/translator uses: `python -m bench.quotas`.

Two workers translate four tenants' pages of 10 to 150 words. Each call reserves `max_tokens`, of which
its response uses about a quarter, and reports its cost. The mock API takes the figures. The exit
code is 1 below 85% of the quota, from 1% of refused calls, or if a tenant exceeds its cap.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import ExitStack, chdir
from typing import NamedTuple

from examples.translator import mock_api

PERIODS = 6
SECONDS = PERIODS * mock_api.PERIOD_S
WORDS_BY_TENANT = {"a": (10, 50), "b": (10, 150), "c": (25, 75), "d": (100, 150)}


class ApiCall(NamedTuple):
    start: float
    end: float
    tenant: str
    words: int
    tokens: int
    status: int


calls: list[ApiCall] = []
first_call = threading.Event()


class RecordingHandler(mock_api.Handler):
    def process(self, text: str, tokens: int) -> int:
        start, words = time.monotonic(), text.split()
        status = super().process(text, tokens)
        calls.append(ApiCall(start, time.monotonic(), words[0], len(words), tokens, status))
        first_call.set()
        return status

    def log_message(self, *args: object) -> None:
        pass


def upload_documents() -> None:
    from examples.translator import jobs  # Its database is in the working directory.

    jobs.UPLOADS.mkdir()
    sizes = random.Random(0)
    for tenant, bounds in WORDS_BY_TENANT.items():
        pages = [f"{tenant} " * sizes.randint(*bounds) for _ in range(100 * PERIODS)]
        (jobs.UPLOADS / tenant).write_text(json.dumps(pages))
        jobs.start(tenant, tenant)
    jobs.app.close()


def run_workers() -> None:
    with ExitStack() as stack:
        server = stack.enter_context(mock_api.Server(("127.0.0.1", 0), RecordingHandler))
        threading.Thread(target=server.serve_forever).start()
        stack.callback(server.shutdown)
        environment = os.environ | {"TRANSLATOR_API": f"http://127.0.0.1:{server.server_port}"}
        command = [sys.executable, "-m", "mqlite", "worker", "examples.translator.jobs:app"]
        command += ["--processes=1", "--log-level=error"]
        for _ in range(2):
            worker = stack.enter_context(subprocess.Popen(command, env=environment))
            stack.callback(worker.terminate)
        if not first_call.wait(60):
            sys.exit("the workers have not called the API")
        time.sleep(SECONDS)


def share_of_max_tokens(measured: list[ApiCall]) -> float:
    from examples.translator.jobs import max_tokens

    allowed = sum(max_tokens("word " * call.words) for call in measured)
    return sum(call.tokens - call.words for call in measured) / allowed


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        upload_documents()
        run_workers()
    end = min(call.start for call in calls) + SECONDS
    measured = [call for call in calls if call.start < end]
    tokens: Counter[str] = Counter()
    for call in measured:
        tokens[call.tenant] += call.tokens if call.status == 200 else 0
    used = tokens.total() / (PERIODS * mock_api.MAX_TOKENS)
    refused = sum(call.status == 429 for call in measured)
    peak = max(
        sum(each.tenant == call.tenant and each.start <= call.start < each.end for each in calls)
        for call in calls
    )
    print(f"Use of the API's quota: {used:.1%}")
    print(f"Use of max_tokens by the responses: {share_of_max_tokens(measured):.1%}")
    print(f"Responses of 429: {refused} of {len(measured)}")
    print(f"Most concurrent calls of one tenant: {peak}")
    print(f"Tokens by tenant: {dict(sorted(tokens.items()))}")
    sys.exit(used < 0.85 or refused >= len(measured) / 100 or peak > 3)


if __name__ == "__main__":
    main()
