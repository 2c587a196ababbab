"""nginx with TLS in front of a site, with the default buffering that holds streams back."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import trustme

from support import scratch
from support.external import free_port, libraries, program
from support.patience import eventually

_SETTINGS = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log access.log;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    scgi_temp_path temp; uwsgi_temp_path temp;
    server {{
        listen 127.0.0.1:{port} ssl; ssl_certificate server.pem; ssl_certificate_key server.pem;
        location / {{ proxy_pass http://127.0.0.1:{site_port}; proxy_http_version 1.1; }}
    }}
}}
"""


@contextmanager
def tls_proxy(site_port: int, folder: Path) -> Iterator[str]:
    """Yields the proxy's URL. Its certificate has a private authority."""
    command = [program("nginx"), "-p", f"{folder}/", "-c", "nginx.conf", "-e", "error.log"]
    port, certificate = free_port(), trustme.CA().issue_cert("127.0.0.1")
    certificate.private_key_and_cert_chain_pem.write_to_path(folder / "server.pem")
    (folder / "nginx.conf").write_text(_SETTINGS.format(port=port, site_port=site_port))
    with subprocess.Popen(command, cwd=folder, env=libraries()) as process:
        scratch.kill_at_exit(process)
        try:
            wait_for_port(port)
            yield f"https://127.0.0.1:{port}"
        finally:
            process.terminate()


def wait_for_port(port: int) -> None:
    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    eventually(is_listening)


def wait_for_502(folder: Path) -> None:
    """Waits until the proxy in this folder has found its site down."""
    eventually(lambda: '" 502 ' in (folder / "access.log").read_text())
