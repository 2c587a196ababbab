"""A tab of the browser with the console in it, as somebody uses it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, Self

from playwright.sync_api import Browser, ConsoleMessage, Dialog, Locator, Page, expect

from support.external import CACHE, missing
from support.patience import PATIENCE_S

expect.set_options(timeout=PATIENCE_S * 1000)
LOOKS = tuple((theme, width) for theme in ("light", "dark") for width in (1280, 390))
TAGS = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"]


class Tab:
    """`page` is Playwright's, for what has no method here."""

    def __init__(self, page: Page, url: str) -> None:
        self.page = page
        self.url = url
        self.complaints: list[str] = []
        self.looks = LOOKS
        page.set_default_timeout(PATIENCE_S * 1000)
        page.on("console", self._said)
        page.on("pageerror", lambda error: self.complaints.append(str(error)))
        page.on("dialog", self._hijacked)
        self._devtools = page.context.new_cdp_session(page)
        self._devtools.send("Animation.enable")
        self.set_animation_speed(100)

    @classmethod
    @contextmanager
    def opened(cls, browser: Browser, url: str) -> Iterator[Self]:
        """At the end there must have been no error, and nothing that the policy of the page
        forbids."""
        context = browser.new_context(locale="en", viewport={"width": 1280, "height": 800})
        tab = cls(context.new_page(), url)
        tab.go()
        yield tab
        context.close()
        assert tab.complaints == []

    def _said(self, message: ConsoleMessage) -> None:
        # Chromium complains of every status above 399. What the broker refuses, the page says.
        refused = "Failed to load resource" in message.text and "mqlite.v1" in str(message.location)
        if message.type in ("error", "warning") and not refused:
            self.complaints.append(message.text)

    def _hijacked(self, dialog: Dialog) -> None:
        """The console opens none of these: a hostile text did."""
        self.complaints.append(f"a script has run: {dialog.message}")
        dialog.dismiss()

    def go(self, address: str = "#/") -> None:
        """Open an address, such as `#/queues/orders`."""
        self.page.goto(f"{self.url}/ui/{address}")

    def set_animation_speed(self, factor: int) -> None:
        """An animation times how long a button ignores clicks after a new warning. 0 stops that time."""
        self._devtools.send("Animation.setPlaybackRate", {"playbackRate": factor})

    def renew(self) -> None:
        """Let the page ask for news now, as when somebody comes back to the tab."""
        self.page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")

    def see(self, text: str) -> Locator:
        """Wait until a text is there, in this case: "Resumed" is not "until it is resumed"."""
        # Playwright's selectors cannot carry quotes in a pattern, so those are given by their codes.
        escaped = re.sub(r"[!-/:-@\[-`{-~]", lambda at: f"\\x{ord(at[0]):02x}", text)
        found = self.page.get_by_text(re.compile(r"\s+".join(escaped.split()))).first
        expect(found).to_be_visible()
        return found

    def click(self, name: str) -> None:
        """Click the button or link of this name."""
        button = self.page.get_by_role("button", name=name, exact=True)
        button.or_(self.page.get_by_role("link", name=name, exact=True)).first.click()

    def answer(self, name: str) -> None:
        """Click the button of this name in the dialog that is open."""
        dialog = self.page.get_by_role("dialog")
        dialog.get_by_role("button", name=name, exact=True).click()

    def fill(self, label: str, text: str) -> None:
        self.page.get_by_label(label, exact=True).fill(text)

    def check_looks(self) -> None:
        """What is open now is accessible, and fits, in both themes and widths."""
        for theme, width in self.looks:
            self.page.emulate_media(color_scheme=theme, reduced_motion="reduce")  # type: ignore[arg-type]
            self.page.set_viewport_size({"width": width, "height": 800})
            assert self.page.evaluate("document.documentElement.scrollWidth") <= width
            problems = self._problems()
            assert not problems, f"{theme}, {width} px: {json.dumps(problems, indent=1)}"

    def _problems(self) -> list[Any]:
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(axe())
        found: list[Any] = self.page.evaluate(
            """async (tags) => (await axe.run(document, {runOnly: tags, resultTypes: ["violations"]}))
                .violations.map(({id, nodes}) => [id, nodes.map(({html, any}) => [html, any[0]?.message])])""",
            TAGS,
        )
        return found


@cache
def axe() -> str:
    """axe-core, which looks for what keeps people out."""
    path = CACHE / "console-tools/node_modules/axe-core/axe.min.js"
    if not path.exists():
        missing("axe-core")
    return path.read_text()
