"""Stands in for a translation API. It is slow, rejects empty pages, and throttles every 12th call."""

import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count

calls = count(1)


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        text = self.rfile.read(int(self.headers["Content-Length"])).decode()
        status = 429 if next(calls) % 12 == 0 else 200 if text else 422
        time.sleep(0.5 if status == 200 else 0)
        self.send_response(status)
        if status == 429:
            self.send_header("Retry-After", "1")
        self.end_headers()
        self.wfile.write(text.upper().encode())


if __name__ == "__main__":
    port = int(sys.argv[1]) if sys.argv[1:] else 8001
    with ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
        print(f"http://127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()
