"""Workers behind a proxy that responds with pages of its own."""

import http.client
import json
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from urllib.parse import urlsplit

import pytest

import mqlite
from client import stub
from mqlite import current_task
from mqlite.client import retries
from mqlite.wire.contract import RPCS
from support.patience import PATIENCE_S, eventually, start

pytestmark = pytest.mark.slow

PATHS = {rpc.name.rpartition("/")[2]: rpc.path for rpc in RPCS}
HTML = b"<html>not now</html>"
PAGES = [
    *((status, HTML) for status in (200, 302, 400, 401, 403, 404, 405, 408, 429)),
    (204, b""),
    (200, {"message": "down for maintenance"}),
    (400, {"message": "unknown field 'attempt'"}),
    (403, {"code": 403, "message": "blocked"}),
    (404, {"message": "no route"}),
    (408, {"code": "invalid_argument", "message": "the body came too slowly"}),
    (429, {"code": "TooManyRequests", "message": "slow down"}),
    (503, {"code": "no_upstream"}),
]


class Proxy:
    """Forwards to a broker, unless `page_for(method, body)` returns a response."""

    def __init__(self, broker_url):
        self.page_for = lambda method, body: None
        self.forwarded = Counter()
        self._address = urlsplit(broker_url).netloc

    def __call__(self, method, body):
        if page := self.page_for(method, body):
            return page
        self.forwarded[method] += 1
        with closing(http.client.HTTPConnection(self._address, timeout=PATIENCE_S)) as broker:
            try:
                broker.request(
                    "POST", PATHS[method], json.dumps(body), {"Authorization": "Bearer t"}
                )
                response = broker.getresponse()
                return response.status, response.read()
            except OSError:  # The test has ended during a long poll.
                return 502, HTML

    def refuse_each_method(self, pages):
        """Responds to the next requests of each method with these pages. Returns those left."""
        left = {}
        self.page_for = lambda method, body: next(left.setdefault(method, iter(pages)), None)
        return left


@pytest.fixture
def proxy(monkeypatch):
    monkeypatch.setattr(retries, "FIRST_PAUSE_S", 0.001)
    with ExitStack() as stack:
        mq = stack.enter_context(mqlite.open(":memory:"))
        proxy = Proxy(stack.enter_context(mq.serving(tokens=["t"])))
        proxy.mq, proxy.url = mq, stack.enter_context(stub.serving(proxy)).url
        yield proxy


@contextmanager
def working(app, proxy):
    running = start(app.run, handle_signals=False)
    try:
        eventually(proxy.mq.list_workers)
        yield
    finally:
        app.stop()
        running.result()
        app.close()


def finished(proxy, job_id):
    eventually(lambda: proxy.mq.get_job(job_id).finished)
    return proxy.mq.get_job(job_id)


@pytest.mark.parametrize(
    ("task", "pages"), [("flow", PAGES[:6]), ("async_flow", PAGES[6:12]), ("flow", PAGES[12:])]
)
def test_pages_cost_a_running_worker_no_attempt_step_or_feature(proxy, pages, task):
    app, effects = mqlite.App(proxy.url, queues=["other"]), []

    @app.task(name="double", retries=0)
    def double(number: int) -> int:
        return 2 * number

    def charge():
        effects.append("charge")
        eventually(lambda: proxy.mq.list_workers()[0].running)  # A heartbeat has got through.

    def flow():
        context = current_task()
        context.step("charge", charge)
        context.report_progress(0.5)
        context.message.renew()
        context.sleep("nap", "1ms")
        return context.gather("children", [double.job(4)])

    async def async_flow():
        context = current_task()
        await context.astep("charge", charge)
        await context.areport_progress(0.5)
        await context.message.renew()
        await context.asleep("nap", "1ms")
        return await context.agather("children", [double.job(4)])

    app.task(name="flow", retries=1)(flow if task == "flow" else async_flow)
    with working(app, proxy):
        left = proxy.refuse_each_method(pages)
        job_id = proxy.mq.enqueue("default", json={}, subject="flow").id
        job = finished(proxy, job_id)
        assert (job.state, job.result, effects) == ("completed", [8], ["charge"])
        assert "failed" not in {each.outcome for each in proxy.mq.attempts(job_id)}
    refused = {method for method, rest in left.items() if next(rest, None) is None}
    assert refused >= {
        *("Receive", "ReadHistory", "SaveCheckpoint", "ReportProgress", "RenewBatch", "Gather"),
        *("CompleteBatch", "Heartbeat"),
    }
    # The worker has not taken the broker for an older one.
    assert not proxy.forwarded["Complete"]


def test_steps_and_progress_outlast_the_retries_of_the_client(proxy):
    app, effects = mqlite.App(lambda: mqlite.connect(proxy.url, retry_for=0)), []

    @app.task(name="flow", retries=0)
    def flow():
        proxy.refuse_each_method([(404, {"message": "no route"})])
        current_task().step("charge", effects.append, "charge")
        current_task().report_progress(0.5)

    with working(app, proxy):
        job = finished(proxy, proxy.mq.enqueue("default", json={}, subject="flow").id)
    assert (job.state, effects) == ("completed", ["charge"])


def test_a_page_that_looks_like_the_brokers_error_costs_only_an_attempt(proxy):
    app, pages = mqlite.App(proxy.url), [(404, {"code": "not_found", "message": "no route"})]
    proxy.page_for = lambda method, body: method == "SaveCheckpoint" and pages and pages.pop()

    @app.task(name="flow", retries=1, backoff=0)
    def flow():
        return current_task().step("charge", lambda: current_task().attempt)

    with working(app, proxy):
        job = finished(proxy, proxy.mq.enqueue("default", json={}, subject="flow").id)
    assert (job.state, job.result) == ("completed", 2)


def test_a_proxys_size_limit_is_named_and_fails_only_what_exceeds_it(proxy):
    app = mqlite.App(proxy.url, concurrency=4)
    proxy.page_for = lambda method, body: len(json.dumps(body)) > 10_000 and (413, HTML)
    app.task(name="result")(lambda size: "x" * size)
    app.task(name="step")(lambda size: len(current_task().step("big", lambda: "x" * size)))
    calls = [("result", 20_000), ("step", 20_000), *[("result", 6000)] * 6]
    app.prepare()
    jobs = [
        proxy.mq.enqueue("default", json={"args": [size]}, subject=name) for name, size in calls
    ]
    with working(app, proxy):
        jobs = [finished(proxy, job.id) for job in jobs]
    assert [job.state for job in jobs] == ["failed"] * 2 + ["completed"] * 6
    assert {job.attempts for job in jobs} == {1}
    assert all("a proxy refused" in job.error and "413" in job.error for job in jobs[:2])


@pytest.mark.parametrize("page", [(404, HTML), (200, HTML), (404, {"detail": "Not Found"})])
def test_a_wrong_address_fails_at_the_first_request(page):
    with stub.serving(lambda method, body: page) as server, closing(mqlite.App(server.url)) as app:
        app.task(name="t")(lambda: None)
        with pytest.raises(mqlite.MqliteError, match="is it the right address"):
            app.run(handle_signals=False)
    assert len(server.requests) == 1


@pytest.mark.parametrize(
    ("page", "error"),
    [
        ((429, HTML), mqlite.MqliteError),
        ((404, {"message": "no route"}), mqlite.Unsupported),
        ((413, HTML), mqlite.MessageTooLarge),
    ],
)
def test_a_client_without_a_worker_raises_for_a_page(proxy, page, error):
    with mqlite.connect(proxy.url) as mq:
        mq.create_queue("q")
        proxy.refuse_each_method([page])
        with pytest.raises(error) as caught:
            mq.stats("q")
    assert type(caught.value) is error
