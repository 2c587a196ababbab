"""The search of the built site, in a real Chromium."""

import subprocess
import sys
from importlib.util import find_spec

import pytest
from playwright.sync_api import sync_playwright

from support.external import libraries, missing, program

from . import pages

FIRST_RESULTS = {
    "rate limit": "rate-limits.html",
    "retry": "retries.html",
    "cron": "schedules.html",
    "dead letter": "concepts.html#dead-letters",
    "backup": "operations.html#backup",
    "Dead letters": "concepts.html#dead-letters",
    "retries": "retries.html",
    # The exact name of a method still finds its docstring.
    "list_limits": "api/handles.html#mqlite.MQ.list_limits",
}


@pytest.mark.slow
def test_the_guide_is_the_first_result(tmp_path):
    if not find_spec("sphinx"):
        missing("Sphinx", "make docs")
    chromium = program("chromium")
    # `-I` leaves out the tests' guard against secrets, which would report the manual's examples.
    build = [sys.executable, "-I", "-m", "sphinx", "--quiet", pages.ROOT / "docs", tmp_path]
    subprocess.run(build, check=True)
    found = {}
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=chromium, args=["--no-sandbox"], env=libraries()
        )
        page = browser.new_page()
        for query in FIRST_RESULTS:
            page.goto(f"{(tmp_path / 'search.html').as_uri()}?q={query}")
            link = page.locator("ul.search > li > a").first.get_attribute("href")
            found[query] = link.removeprefix("./")
    assert found == FIRST_RESULTS
