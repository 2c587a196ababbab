"""Stands in for a translation API. It is slow, rejects empty pages, and limits calls and tokens.

python -m examples.translator.mock_api
"""

import random
import sys
import threading
import time
from collections import deque
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

PERIOD_S = 10
MAX_CALLS = 200
MAX_TOKENS = 10_000
MAX_TOKENS_PER_CALL = 2_000

recent: deque[tuple[float, int]] = deque()
paid_keys: set[str] = set()
lock = threading.Lock()


def count_tokens(text: str, max_tokens: int) -> int:
    """Counts a token for each word of the text, and on average as many for the response."""
    words = len(text.split())
    return words + min(round(words * random.uniform(0.5, 1.5)), max_tokens)


def admit(tokens: int) -> bool:
    with lock:
        now = time.monotonic()
        while recent and recent[0][0] <= now - PERIOD_S:
            recent.popleft()
        unused = MAX_TOKENS - sum(used for _, used in recent)
        if len(recent) >= MAX_CALLS or tokens > min(unused, MAX_TOKENS_PER_CALL):
            return False
        recent.append((now, tokens))
        return True


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        text = self.rfile.read(int(self.headers["Content-Length"])).decode()
        [max_tokens] = parse_qs(urlsplit(self.path).query)["max_tokens"]
        key = self.headers["Idempotency-Key"]
        if key in paid_keys:
            tokens, status = 0, 200
        else:
            tokens = count_tokens(text, int(max_tokens))
            status = self.process(text, tokens)
        if key and status == 200:
            paid_keys.add(key)
        body = text.upper().encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        if status == 200:
            self.send_header("Used-Tokens", str(tokens))
        if status == 429:
            self.send_header("Retry-After", "1")
        self.end_headers()
        self.wfile.write(body)

    def process(self, text: str, tokens: int) -> int:
        if not text:
            return 422
        if not admit(tokens):
            return 429
        time.sleep(0.5)
        return 200


class Server(ThreadingHTTPServer):
    request_queue_size = 128  # With the default of 5, a burst's calls would arrive a second late.


if __name__ == "__main__":
    port = int(sys.argv[1]) if sys.argv[1:] else 8001
    with Server(("127.0.0.1", port), Handler) as server:
        print(f"http://127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()
