"""Listings of `/v1` end early at a size in bytes, and their cursors lead to the rest."""

from __future__ import annotations

import pytest

from mqlite.engine import sizes

from .support import subscriber_path

HEADERS = {"wide": "€" * 1000}  # three bytes a character: four fill a page


@pytest.fixture(autouse=True)
def small_pages(monkeypatch, rest):
    rest.create("orders", "billing")
    monkeypatch.setattr(sizes, "MAX_RESPONSE_BYTES", 10_000)


def page_lengths(rest, path, key):
    pages = [rest.get(path)]
    while cursor := pages[-1].get("next_cursor"):
        pages.append(rest.get(f"{path}?cursor={cursor}"))
    return [len(page[key]) for page in pages]


def test_a_page_of_schedules_is_bounded_in_bytes(rest):
    for name in "abcdef":
        rest.post(
            "/topics/orders/schedules", {"name": name, "cron": "0 3 * * *", "headers": HEADERS}
        )
    assert page_lengths(rest, "/topics/orders/schedules", "schedules") == [4, 2]


def test_a_page_of_deliveries_is_bounded_in_bytes(rest):
    for _ in range(6):
        rest.publish("orders", headers=HEADERS)
    path = f"{subscriber_path('orders', 'billing')}/messages"
    assert page_lengths(rest, path, "messages") == [4, 2]
