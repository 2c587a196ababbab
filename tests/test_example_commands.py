"""The commands in each example's first lines run as typed, in the root of a clone."""

import ast
import os
import re
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import parse_qsl

import pytest

import mqlite
from docs.projects import new_database
from support.examples import EXAMPLES, processes_in, until_said
from support.external import free_port

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="the commands are for a Unix shell"),
]

ENDED = "all commands have ended"
EXPECTED = {
    "curl.sh": "hello from curl",
    "django_site/manage.py": "confirmed: book",
    "embedded.py": ENDED,
    "fastapi_jobs.py": '{"state":"completed","result":2}',
    "fastapi_mount.py": '{"seq_number":1}',
    "five_tasks.py": "\n5\n",
    "orders/__init__.py": "to ada: thank you for order 1",
    "orders/analytics.py": "working on analytics",
    "orders/billing.py": "working on billing",
    "orders/mail.py": "working on mail",
    "orders/postgres_shop.py": "order 1",
    "orders/prepare.py": ENDED,
    "orders/relay.py": "working on relay",
    "orders/search.py": "working on search",
    "orders/shop.py": ENDED,
    "orders/test_orders.py": ENDED,
    "orders/tracking.py": "startup complete",
    "outbox_django.py": ENDED,
    "outbox_sqlalchemy.py": ENDED,
    "outbox_sqlite3.py": ENDED,
    "remote_consumer.py": "order 1: 500 cents",
    "shop/__init__.py": "startup complete",
    "shop/jobs.py": "working on default",
    "shop/prepare.py": ENDED,
    "shop/test_shop.py": ENDED,
    "shop/web.py": "startup complete",
    "topics.py": ENDED,
    "typed_worker.py": "order 1: book, pen",
}
TESTED_ELSEWHERE = ("prices", "translator", "typescript")
COMMAND = r"(?m)^[# ]*((?:cd|curl|export|mqlite|pytest|python|sh|uvicorn|ID=\$\(curl) .*)$"


def first_lines(path):
    text = path.read_text()
    if path.suffix == ".sh":
        return text.partition("\nset ")[0]
    return ast.get_docstring(ast.parse(text)) or ""


def commands_in(text):
    if in_a_sentence := re.fullmatch(r"Run `(.*)`, and then `(.*)`\.", text):
        return [" & ".join(in_a_sentence.groups())]
    return re.findall(COMMAND, text)


def test_every_example_with_commands_is_listed():
    found = {
        path.relative_to(EXAMPLES).as_posix()
        for pattern in ("*.sh", "*.py", "*/*.py")
        for path in EXAMPLES.glob(pattern)
        if path.parent == EXAMPLES
        or (path.parent.name not in TESTED_ELSEWHERE and commands_in(first_lines(path)))
    }
    assert found == EXPECTED.keys()


@pytest.mark.parametrize("name", EXPECTED)
def test_the_commands_run(name, tmp_path):
    shutil.copytree(EXAMPLES, tmp_path / "examples")
    text, port = first_lines(EXAMPLES / name), str(free_port())
    variables = {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "PYTHONUNBUFFERED": "1",
        # Otherwise an example's pytest deletes the folders of earlier runs, which can take minutes.
        "PYTEST_DEBUG_TEMPROOT": str(tmp_path),
        "UVICORN_PORT": port,
    }
    with ExitStack() as stack:
        if re.search("MQLITE_ENDPOINT|BROKER_URL", text):
            mq = stack.enter_context(mqlite.open(":memory:"))
            url = stack.enter_context(mq.serving(tokens=["mqk_x"]))
            if "BROKER_URL" in text:
                variables |= {"BROKER_URL": url, "SHOP_TOKEN": "mqk_x"}
            else:
                variables |= {"MQLITE_ENDPOINT": url, "MQLITE_TOKEN": "mqk_x"}
        if "SHOP_URL" in text:
            # The commands append a query, so the URL's own parameters become libpq's variables.
            variables["SHOP_URL"], _, query = stack.enter_context(new_database()).partition("?")
            variables |= {f"PG{key.upper()}": value for key, value in parse_qsl(query)}
        script = "\n".join([*commands_in(text), f"echo {ENDED}"]).replace("8000", port)
        start = stack.enter_context(processes_in(tmp_path))
        until_said(start("bash", "-euc", script, **variables), EXPECTED[name])
