"""A short run of the server's fuzzer; the long one is `make fuzz`."""

import pytest

from broker.server import fuzz
from support import seeds

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("either_loop")]


def run(check, inputs):
    return fuzz.fuzz(check, inputs, seeds.choose("MQLITE_TEST_HTTP_SEED"))


def test_a_stream_gets_the_same_responses_wherever_it_is_cut():
    assert run(fuzz.check_cuts_change_no_response, 40).keys() == {200, 204, 400, 401, 404}


def test_ambiguous_framing_ends_the_connection():
    assert run(fuzz.check_ambiguous_framing_ends_the_connection, 150) == {400: 150}


def test_no_text_of_a_user_adds_a_header():
    assert run(fuzz.check_no_text_adds_a_header, 60)[202], "no response had a topic in its Location"
