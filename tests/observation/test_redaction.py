"""Secrets are redacted from error texts before these are stored."""

from __future__ import annotations

import time
import timeit

import pytest

from mqlite.observation.reporting import MAX_ERROR_CHARS, redact_secrets


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        ("cannot reach libsql://db-name.turso.io:8080/path?x=1 now", "cannot reach [url] now"),
        ("Authorization: Bearer abc.def", "Authorization: [redacted] [redacted]"),
        ("sent Bearer abc.def, twice", "sent Bearer [redacted], twice"),
        ("token=abc, api_key: 1", "token=[redacted], api_key: [redacted]"),
        ("password='two words' next", "password=[redacted] next"),
        ('{"secret": "two words", "n": 1}', '{"secret": [redacted], "n": 1}'),
        ("password='cut off in the mid", "password=[redacted]"),
        ("the key mqk_0123456789abcdef0123 is", "the key [redacted] is"),
        ("eyJhbGciOiJ9.eyJzdWIiOiIx.sig rest", "[redacted] rest"),
        ("digest " + "ab" * 20, "digest [redacted]"),
        ("no such table: mqlite_messages", "no such table: mqlite_messages"),
        ("two\nlines", "two lines"),
        ("MQLITE_TOKENS=one,two is set", "MQLITE_TOKENS=[redacted] is set"),
        ("token=abc,limit=5", "token=[redacted],limit=5"),
        ("tokens=['one', 'two'] next", "tokens=[redacted] next"),
        ('{"password": "a\\"b c", "n": 1}', '{"password": [redacted], "n": 1}'),
        ("secret => abc", "secret => [redacted]"),
        (
            "passphrase=a private_key=b cookie: c",
            "passphrase=[redacted] private_key=[redacted] cookie: [redacted]",
        ),
        ("_http://u:p@h -http://u:p@h", "_[url] -[url]"),
    ],
)
def test_secrets_are_redacted(text: str, kept: str) -> None:
    assert redact_secrets(text) == kept


@pytest.mark.costly
def test_a_long_word_is_not_searched_again_from_each_of_its_parts() -> None:
    """That would cost hundreds of times as much as short words do. Processor time does not depend
    on the machine's load."""

    def processor_time(text):
        return min(timeit.repeat(lambda: redact_secrets(text), timer=time.thread_time, number=20))

    assert processor_time("a-" * 4000) <= 30 * processor_time("a " * 4000) + 0.05


def test_a_text_of_any_length_is_kept_short() -> None:
    assert len(redact_secrets("word " * 1_000_000)) == MAX_ERROR_CHARS
