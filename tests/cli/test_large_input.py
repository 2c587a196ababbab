"""Files that are too large are refused before they are loaded."""

from __future__ import annotations

import os

import pytest

from mqlite.cli import files, messages


@pytest.mark.parametrize(
    ("words", "limit"),
    [
        (("send", "q", "--file"), 64 << 20),
        (("send", "q", "--batch"), 256 << 20),
        (("serve", "--config"), 256 << 10),
    ],
)
def test_a_file_over_the_limit_is_refused(cli, tmp_path, words, limit):
    path = tmp_path / "large"
    with path.open("wb") as file:
        file.truncate(limit + 1)
    assert cli(*words, str(path)) == (1, "", f"error: {path} is over the limit of {limit} bytes\n")


@pytest.mark.skipif(not os.path.exists("/dev/zero"), reason="needs an endless device")
def test_an_endless_file_is_refused_at_the_limit(cli, monkeypatch):
    monkeypatch.setattr(files, "MAX_PIPE_BYTES", 1000)
    assert "over the limit of 1000 bytes" in cli("send", "q", "--batch", "/dev/zero").err


def test_a_batch_of_too_many_messages(cli, ok, tmp_path, monkeypatch):
    monkeypatch.setattr(messages, "MAX_SEND_MESSAGES", 2)
    ok("create-queue", "q")
    path = tmp_path / "batch"
    path.write_bytes(b"{}\r\n\n{}\r{}")
    assert "over the limit of 2 messages" in cli("send", "q", "--batch", str(path)).err
    path.write_bytes(b"{}\r\n\n{}\r")
    assert "seqs=1,2" in ok("send", "q", "--batch", str(path))


def test_yaml_aliases_are_not_expanded(cli, tmp_path):
    levels = [f"&a{n + 1} [{', '.join([f'*a{n}'] * 9)}]" for n in range(30)]
    path = tmp_path / "config.yaml"
    path.write_text(f"http:\n  host: [&a0 x, {', '.join(levels)}]\n")
    assert "http.host must be text" in cli("serve", "--config", str(path)).err
