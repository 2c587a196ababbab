"""The guides' recipes, next to services that fail or respond at the same moment."""

import asyncio
import json
import socket
from collections import Counter, defaultdict
from contextlib import chdir, suppress
from email.utils import formatdate
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest
import requests

import mqlite
from mqlite import testing
from mqlite.clock import SystemClock
from support import patience, postgres

from . import pages, stand_ins


def recipe(page, function, **names):
    """Returns the task that a page's block declares, with `names` as the reader's own code."""
    [code] = [each for each in pages.programs(page) if f"def {function}(" in each]
    names |= {"__name__": "tasks", "mqlite": mqlite}
    exec(compile(code, page, "exec"), names)
    return names[function]


@pytest.fixture
def app():
    app = mqlite.App()
    with testing.open_app(app):
        yield app


@pytest.fixture
def site(monkeypatch):
    """Takes statuses, and makes a server respond with one after the other. 0 is a cut response, and
    None a refused connection."""
    statuses, real_get = [], requests.get

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            status = statuses.pop(0)
            self.send_response_only(status or 200)
            self.send_header("Content-Length", "3")
            self.end_headers()
            self.wfile.write(str(status).encode())

    def get(url, **options):
        if statuses[0] is None:
            statuses.pop(0)
            return real_get(f"http://127.0.0.1:{refusing.getsockname()[1]}", **options)
        served = patience.start(server.handle_request)
        try:
            return real_get(f"http://127.0.0.1:{server.server_port}", **options)
        finally:
            served.result()

    monkeypatch.setattr(requests, "get", get)
    with HTTPServer(("127.0.0.1", 0), Handler) as server, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        yield statuses.extend


@pytest.mark.costly
def test_fetch_retries_a_refused_connection_an_error_page_and_a_cut_response(app, site):
    site([None, 500, 0, 200])
    job = recipe("docs/retries.md", "fetch", app=app).enqueue("https://example.com")
    assert (job.result(), job.status().attempts) == ("200", 4)


@pytest.mark.costly
@pytest.mark.parametrize("statuses", [[202, 202, 202, 503, 200], [500, 200]])
def test_download_export_returns_only_the_export(app, site, statuses):
    site(statuses)
    task = recipe("docs/retries.md", "download_export", app=app, requests=requests)
    assert task.enqueue("https://example.com").result() == "200"


def test_a_workflow_passes_on_a_book_of_a_realistic_size(app, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    download = recipe("docs/workflows.md", "download", app=app, read_book=lambda _: "be " * 60_000)
    count_words = download.__wrapped__.__globals__["count_words"]
    _, last = app.enqueue_batch(mqlite.chain(download.job("hamlet"), count_words.job()))
    assert last.result() == 60_000


@pytest.mark.parametrize(
    ("function", "refusing", "fallback", "expected"),
    [
        ("pay", "charge_card", "send_invoice", ["send_invoice"]),
        ("checkout", "charge_card", "send_invoice", ["send_invoice", "ship"]),
        ("deliver", "ship", "refund", ["charge_card", "refund"]),
    ],
)
def test_a_lost_response_changes_no_branch_and_each_call_has_its_own_key(
    app, function, refusing, fallback, expected
):
    refusals, effect_by_key = [LookupError()], {}

    def call(service, order, key):
        if service == refusing and refusals:
            raise refusals.pop()
        if key not in effect_by_key:
            effect_by_key[key] = service
            if service == fallback:
                raise TimeoutError("no response")

    def charge_card(order, key):
        try:
            return call("charge_card", order, key) or "payment"
        except LookupError:
            raise task.__wrapped__.__globals__["CardDeclined"] from None

    names = {name: partial(call, name) for name in ("send_invoice", "ship", "refund")}
    names |= {"charge_card": charge_card, "CardDeclined": type("CardDeclined", (Exception,), {})}
    task = recipe("docs/step-errors.md", function, app=app, **names)
    job = task.enqueue(7)
    with suppress(mqlite.JobFailed):
        job.result()
    assert [*effect_by_key.values()] == expected
    assert (job.status().attempts, job.status().error) == (2, "Refunded" * (function == "deliver"))


@pytest.fixture
def webhooks(tmp_path):
    """Returns the recipe with its app, and the time, URL and order of each request that it makes.
    `responses` has the status and headers of an order's first responses."""
    app, posted, responses = mqlite.App(), [], defaultdict(list)

    def post(url, data, **options):
        order = json.loads(data)["placed"]
        posted.append((app.mq.clock.now(), url, order))
        response = requests.Response()
        response.status_code, response.headers = (responses[order] or [(200, {})]).pop(0)
        return response

    # An outbox stamps messages with the real time. They are due only if this clock is ahead.
    clock = testing.ManualClock(SystemClock().now() + 60_000)
    with (
        chdir(tmp_path),
        mqlite.open(stand_ins.DATABASE, clock=clock) as mq,
        stand_ins.application() as names,
        testing.open_app(app, mq),
    ):
        names |= {"app": app, "http": SimpleNamespace(post=post)}
        place_order = recipe("docs/rate-limits.md", "place_order", **names)
        app.prepare()

        def work(*pauses):
            for pause in pauses:
                testing.work(app)
                testing.later(app, pause)

        yield SimpleNamespace(
            mq=mq, place_order=place_order, work=work, posted=posted, responses=responses
        )


def test_webhooks_keep_the_order_of_each_url_and_the_rate_of_each_customer(webhooks):
    webhooks.responses[1] = [(500, {}), (301, {})]
    for _ in range(6):
        for customer, url in [(7, "a"), (7, "b"), (8, "c")]:
            webhooks.place_order(customer, url)
    webhooks.work(*["1s"] * 12)

    posted = webhooks.posted
    for first, url in enumerate("abc", 1):
        retried = [1, 1] if url == "a" else []
        assert [order for _, each, order in posted if each == url] == [
            *retried,
            *range(first, 19, 3),
        ]
    for urls in ("ab", "c"):
        assert max(Counter(time for time, url, _ in posted if url in urls).values()) == 5


@pytest.mark.parametrize(
    ("status", "header", "seconds"), [(429, "90", 90), (503, "date", 90), (429, "soon", 60)]
)
def test_webhooks_obey_retry_after_for_the_whole_customer(webhooks, status, header, seconds):
    if header == "date":
        header = formatdate(SystemClock().now() / 1000 + seconds + 10, usegmt=True)
    webhooks.responses[1] = [(status, {"Retry-After": header})]
    webhooks.place_order(7, "a")
    webhooks.work("1s")
    webhooks.place_order(7, "b")
    webhooks.work(seconds - 20, "1s")
    assert len(webhooks.posted) == 1
    webhooks.work("40s", "1s")
    assert sorted(order for _, _, order in webhooks.posted) == [1, 1, 2]


def test_webhooks_that_have_used_up_their_retries_are_resent_in_order(webhooks):
    for order in 1, 2:
        webhooks.responses[order] = [(429, {"Retry-After": "5"})] * 21
        webhooks.place_order(7, "a")
    webhooks.work(*["1m"] * 43)
    webhooks.place_order(7, "a")
    assert webhooks.mq.retry_matching(since="1h") == 2
    webhooks.work("1s")
    assert [order for _, _, order in webhooks.posted] == [1] * 21 + [2] * 21 + [1, 2, 3]


def declare_buy(app, get_quote):
    """Returns the task, and the quotes that each job has reserved and paid."""
    taken, keys = defaultdict(list), set()

    async def take(quote, key):
        if key not in keys:  # A vendor acts once for each key.
            keys.add(key)
            taken[mqlite.current_task().id].append(quote)

    names = {"get_quote": get_quote, "reserve_quote": take, "pay_quote": take}
    return recipe("docs/steps.md", "buy", app=app, **names), taken


@pytest.mark.slow
@pytest.mark.parametrize("database", ["file", "postgres"])
def test_in_near_ties_the_vendor_that_reserved_is_paid(database, tmp_path):
    async def get_quote(vendor):
        await asyncio.sleep(0.01)
        return vendor

    async def buy_all():
        running = asyncio.create_task(app.arun())
        try:
            jobs = [await buy.aenqueue([*"abcd"]) for _ in range(40)]
            for job in jobs:
                await asyncio.to_thread(
                    patience.eventually, lambda j=job: j.status().state == "blocked"
                )
                await job.asignal("approved")
                await job.aresult(timeout=patience.PATIENCE_S)
        finally:
            app.stop()
            await running

    location = postgres.fresh_schema() if database == "postgres" else tmp_path / "jobs.db"
    app = mqlite.App(location, concurrency=8)
    buy, taken = declare_buy(app, get_quote)
    try:
        asyncio.run(buy_all())
    finally:
        app.close()
    assert [reserved == paid for reserved, paid in taken.values()] == [True] * 40


@pytest.mark.costly
@pytest.mark.parametrize("order", [("down", "up"), ("up", "down")])
@pytest.mark.parametrize("attempts_without_quotes", [0, 2])
def test_vendors_that_are_down_do_not_stop_the_purchase(app, order, attempts_without_quotes):
    async def get_quote(vendor):
        await asyncio.sleep(0.02 * order.index(vendor))
        if vendor == "down" or mqlite.current_task().attempt <= attempts_without_quotes:
            raise OSError("no quotes today")
        return vendor

    buy, taken = declare_buy(app, get_quote)
    job = buy.enqueue(["down", "up"])
    with suppress(TimeoutError):
        job.result("1h")
    job.signal("approved")
    job.result()
    assert taken == {job.id: ["up", "up"]}
