"""A refused login is waited for, unless its cause is known to be permanent."""

import pytest

import mqlite
from support import postgres
from support.relay import Relay

TRANSIENT = [
    "(EMAXCONNSESSION) max clients reached in session mode",
    "the database system is starting up",
    "das Datenbanksystem startet",
    'too many connections for role "postgres"',
    "words that no known pooler uses",
]
PERMANENT = [
    'password authentication failed for user "postgres"',
    "Passwort-Authentifizierung für Benutzer »postgres« fehlgeschlagen",
    "Tenant or user not found",
]


@pytest.fixture
def relay():
    with Relay(postgres.fresh_schema()) as relay:
        yield relay


@pytest.mark.parametrize("text", TRANSIENT)
def test_opening_and_a_call_wait(relay, text):
    relay.login_errors = [text] * 2
    with mqlite.open(relay.url, clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        relay.login_errors = [text] * 2
        relay.disconnect_clients()
        assert (mq.stats("q").total, relay.login_errors) == (0, [])


@pytest.mark.parametrize("text", PERMANENT)
def test_a_wrong_login_is_not_tried_again(relay, text):
    relay.login_errors = [text]
    with pytest.raises(mqlite.Unavailable, match=text):
        mqlite.open(relay.url)
    assert relay.accepted == 1


def test_an_address_without_a_server_is_not_tried_again(relay):
    relay.refuses_new = True
    with pytest.raises(mqlite.Unavailable):
        mqlite.open(relay.url)
    assert relay.accepted == 1
