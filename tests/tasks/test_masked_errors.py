"""A job's secret arguments appear in none of its errors, alerts and log records."""

import traceback
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import quote, quote_plus

import pytest
from pydantic import SecretBytes, SecretStr

import mqlite
from mqlite import current_task, testing

CORE = "c2VjcmV0IHRva2Vu"
TOKEN = f"sk/{CORE}+ ü=="


def everything_about(app, job, caplog):
    with suppress(mqlite.JobFailed):
        job.result()
    app.mq.maintain()  # A broker enqueues the alert in the background.
    testing.work(app)
    exceptions = [
        traceback.format_exception(*each.exc_info) for each in caplog.records if each.exc_info
    ]
    stored = job.status().error, app.mq.attempts(job.id), app.mq.failure_groups()
    return repr([stored, caplog.text, exceptions])


def raise_error(text):
    raise ConnectionError(text)


def raise_from(text):
    raise LookupError("no account") from ConnectionError(text)


def reject(text):
    raise mqlite.Reject("Refused", text)


def retry(text):
    raise mqlite.Retry(error=text)


FAILURES = [
    raise_error,
    raise_from,
    reject,
    retry,
    lambda text: current_task().message.reject(text),
    lambda text: current_task().step("call", raise_error, text),
]


@pytest.mark.parametrize("fail", FAILURES)
def test_no_way_to_fail_shows_the_secret(stored_app, caplog, fail):
    alerts = []
    alert = stored_app.task(lambda job: alerts.append(job.error), name="alert")

    @stored_app.task(name="sync", retries=1, on_failure=alert, keep_arguments=False)
    def sync(token: SecretStr):
        fail(f"GET /accounts?key={quote_plus(token.get_secret_value())}&page=7")

    text = everything_about(stored_app, sync.enqueue(SecretStr(TOKEN)), caplog)
    assert (len(alerts), CORE in text + alerts[0]) == (1, False)
    assert "/accounts?key=**********&page=7" in text


@dataclass
class Login:
    user: str
    password: SecretStr


@pytest.mark.parametrize(
    ("kind", "value", "quoted"),
    [
        (SecretStr, SecretStr(TOKEN), f"{TOKEN} {quote(TOKEN)} {quote(TOKEN, safe='')} {TOKEN!a}"),
        (SecretStr, SecretStr(f"{CORE}#rest"), f"url: /?key={CORE}"),
        (SecretStr, SecretStr(f"a%7e{CORE}"), f"url: /?key=a~{CORE}"),
        (SecretBytes, SecretBytes(TOKEN.encode()), repr(TOKEN.encode())),
        (list[Login], [Login("user-12345", SecretStr(CORE + "1"))], f"{CORE}1"),
        (SecretStr, SecretStr(f"https://hooks.example.com/T01/{CORE}"), f"url: /T01/{CORE}"),
    ],
)
def test_each_spelling_is_masked(app, caplog, kind, value, quoted):
    def sync(secret):
        raise ConnectionError(f"user-12345 {quoted}")

    sync.__annotations__ = {"secret": kind}
    text = everything_about(app, app.task(sync, name="sync").enqueue(value), caplog)
    assert (CORE in text, "user-12345" in text) == (False, True)


@pytest.mark.parametrize("secret", ["1234567", "password"])
def test_a_short_secret_or_a_word_changes_no_text(app, secret):
    @app.task(name="log in")
    def log_in(password: SecretStr):
        raise mqlite.Reject("wrong password 1234567")

    with pytest.raises(mqlite.JobFailed, match="wrong password 1234567"):
        log_in.enqueue(SecretStr(secret)).result()


def test_the_task_gets_the_real_exception_and_a_later_job_no_mask(app):
    @app.task(name="sync")
    def sync(token: SecretStr):
        try:
            current_task().step("call", raise_error, token.get_secret_value())
        except ConnectionError as error:
            current_task().step("fallback", int)
            current_task().sleep("nap", 1)
            return str(error) == token.get_secret_value()

    assert sync.enqueue(SecretStr(TOKEN)).result() is True
    assert mqlite.Reject(TOKEN).reason == TOKEN
