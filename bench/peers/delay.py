"""A slow network: `python -m bench.peers.delay MS SOCKET SERVER_SOCKET` delays all responses.

A socket is a path, or a TCP port on this machine.
"""

import selectors
import socket
import sys
import time
from collections import deque
from contextlib import suppress


def relay(delay_s: float, path: str, server_path: str) -> None:
    selector = selectors.SelectSelector()  # The others round a timeout up to milliseconds.
    family = socket.AF_INET if path.isdecimal() else socket.AF_UNIX
    address, server_address = (
        ("127.0.0.1", int(each)) if each.isdecimal() else each for each in (path, server_path)
    )
    listener = socket.create_server(address, family=family)
    selector.register(listener, selectors.EVENT_READ)
    responses: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        for key, _ in selector.select(responses[0][0] - time.monotonic() if responses else None):
            if key.fileobj is listener:
                client, server = listener.accept()[0], socket.socket(family)
                server.connect(server_address)
                for each in (client, server) if family == socket.AF_INET else ():
                    each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(client, selectors.EVENT_READ, (server, False))
                selector.register(server, selectors.EVENT_READ, (client, True))
                continue
            target, is_response = key.data
            data = b""
            with suppress(OSError):
                data = key.fileobj.recv(1 << 16)
            if not data:
                selector.unregister(key.fileobj)
            if is_response:
                responses.append((time.monotonic() + delay_s, target, data))
            else:
                forward(target, data)
        while responses and responses[0][0] <= time.monotonic():
            forward(*responses.popleft()[1:])


def forward(target: socket.socket, data: bytes) -> None:
    with suppress(OSError):
        target.sendall(data) if data else target.shutdown(socket.SHUT_WR)


if __name__ == "__main__":
    relay(float(sys.argv[1]) / 1000, *sys.argv[2:])
