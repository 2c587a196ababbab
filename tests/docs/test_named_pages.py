"""The pages and anchors that hints, alerts and deployment files name must stay in the manual."""

from __future__ import annotations

import re
import runpy

from . import pages

anchors = runpy.run_path(str(pages.ROOT / "tools/check_docs.py"))["anchors"]

# Installed releases and copied alert rules keep naming these, whatever the source says today.
RELEASED = [
    "docs/architecture.md",
    "docs/deployment.md",
    "docs/django.md",
    "docs/http.md",
    "docs/operations.md",
    "docs/operations.md#a-filter-fails",
    "docs/operations.md#credentials-are-refused",
    "docs/operations.md#dead-letters",
    "docs/operations.md#jobs-wait",
    "docs/operations.md#maintenance-fails-or-lags",
    "docs/operations.md#messages-pile-up",
    "docs/operations.md#tasks-fail",
    "docs/operations.md#the-broker-cannot-be-scraped",
    "docs/operations.md#the-database-fails",
    "docs/operations.md#the-database-is-busy",
    "docs/operations.md#the-database-is-gone",
    "docs/operations.md#the-disk-is-full",
    "docs/operations.md#the-write-ahead-log-grows",
    "docs/postgresql.md",
]


def exists(link: str) -> bool:
    path, _, anchor = link.partition("#")
    page = pages.ROOT / path
    return page.is_file() and (not anchor or anchor in anchors(page))


def test_what_releases_name_exists() -> None:
    assert [link for link in RELEASED if not exists(link)] == []


def test_what_the_source_and_deployment_files_name_exists() -> None:
    named = {
        link.decode()
        for pattern in ("src/mqlite/**/*", "ops/**/*", "Dockerfile", "fly.toml")
        for file in pages.ROOT.glob(pattern)
        if file.is_file() and file.suffix != ".pyc"
        for link in re.findall(rb"docs/[\w/-]+\.md(?:#[\w-]+)?", file.read_bytes())
    }
    assert named
    assert [link for link in named if not exists(link)] == []
