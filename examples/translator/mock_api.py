"""Stands in for a translation API. It is slow, rejects empty pages, and limits calls and tokens."""

import sys
import threading
import time
from collections import deque
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PERIOD_S = 10
MAX_CALLS = 200
MAX_TOKENS = 10_000
MAX_TOKENS_PER_CALL = 2_000

recent: deque[tuple[float, int]] = deque()
lock = threading.Lock()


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
        status = self.process(text)
        self.send_response(status)
        if status == 429:
            self.send_header("Retry-After", "1")
        self.end_headers()
        self.wfile.write(text.upper().encode())

    def process(self, text: str) -> int:
        if not text:
            return 422
        if not admit(len(text.split())):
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
