import pytest


@pytest.fixture
def shared_url(url):
    """These tests choose their event loop, so each needs a broker of its own."""
    return url
