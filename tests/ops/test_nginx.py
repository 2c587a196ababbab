"""The manual's nginx recipe, with a private certificate authority."""

import json
import os
import re
import socket
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import trustme

import mqlite
from support import scratch
from support.external import free_port, libraries, program
from support.patience import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

MANUAL = Path(__file__).parents[2] / "docs" / "deployment.md"
# The secret guard remembers a token, so it must not be part of a name in another test.
TOKEN = "the-token-of-the-tests-of-nginx"
SETTINGS = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log access.log;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    server {{
        listen 127.0.0.1:{port} ssl;
        ssl_certificate server.pem;
        ssl_certificate_key server.pem;
        if (-f $document_root/deploying) {{ return 404; }}
        root .;
        {recipe}
    }}
}}
"""
TASKS = """
import pathlib, ssl, mqlite

trust = ssl.create_default_context(cafile="ca.pem")
app = mqlite.App(lambda: mqlite.connect({url!r}, token={token!r}, ssl_context=trust))

def charge():
    pathlib.Path("deploying").touch()
    with open("charges", "a") as file:
        file.write("x")

@app.task(name="order", retries=0)
def order():
    mqlite.current_task().step("charge", charge)
"""


def is_listening(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


def launch(stack, command, folder, environment):
    process = stack.enter_context(subprocess.Popen(command, cwd=folder, env=environment))
    scratch.kill_at_exit(process)
    stack.callback(process.terminate)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def mq(stack, tmp_path):
    return stack.enter_context(mqlite.open(tmp_path / "mq.db"))


@pytest.fixture
def url(stack, mq, tmp_path):
    nginx, port, authority = program("nginx"), free_port(), trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    certificate = authority.issue_cert("127.0.0.1")
    certificate.private_key_and_cert_chain_pem.write_to_path(tmp_path / "server.pem")
    [recipe] = re.findall(r"```nginx\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    broker_url = stack.enter_context(mq.serving(tokens=[TOKEN]))
    recipe = recipe.replace("http://127.0.0.1:6754", broker_url)
    (tmp_path / "nginx.conf").write_text(SETTINGS.format(port=port, recipe=recipe))
    command = [nginx, "-p", f"{tmp_path}/", "-c", "nginx.conf", "-e", "stderr"]
    launch(stack, command, tmp_path, libraries())
    eventually(lambda: is_listening(port))
    return f"https://127.0.0.1:{port}"


def test_a_worker_and_its_health_check_work_through_nginx(stack, mq, url, tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS.format(url=url, token=TOKEN))
    environment = {name: text for name, text in os.environ.items() if "MQLITE_" not in name}
    command = [sys.executable, "-m", "mqlite"]
    launch(stack, [*command, "worker", "tasks:app"], tmp_path, environment)
    eventually(mq.list_workers)

    job = mq.enqueue("default", json={}, subject="order")
    eventually(lambda: 'SaveCheckpoint HTTP/1.1" 404' in (tmp_path / "access.log").read_text())
    (tmp_path / "deploying").unlink()
    assert mq.get_job(job.id, wait=PATIENCE_S).state == "completed"
    assert (tmp_path / "charges").read_text() == "x"

    health = subprocess.check_output(
        [*command, "health", "--app", "tasks:app", "--output", "json"],
        cwd=tmp_path,
        env=environment,
        timeout=PATIENCE_S,
    )
    assert json.loads(health)["workers"] == 1


def test_clients_trust_ssl_cert_file_and_the_recipe_sets_its_limits(url, tmp_path, monkeypatch):
    with mqlite.connect(url) as client, pytest.raises(mqlite.Unavailable, match="verify failed"):
        client.status()
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    with mqlite.connect(url, token=TOKEN) as client:
        client.create_queue("q")
        assert client.receive("q", wait="100ms") == []
        # The request exceeds nginx's default limit of 1 MiB.
        assert len(client.send_batch("q", [b"x" * 900_000] * 3)) == 3
    direct = urllib.request.build_opener(
        urllib.request.ProxyHandler({}),
        urllib.request.HTTPSHandler(context=ssl.create_default_context()),
    )
    with pytest.raises(urllib.error.HTTPError, match="403") as caught:
        direct.open(f"{url}/metrics")
    caught.value.close()
