"""Masks the secret arguments of this process's running jobs in errors and logs.

A library that gets a token often quotes it in an error, as part of a URL. The masking applies to the
whole process, because a task's threads may lack the job's context.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from functools import cached_property
from typing import Final
from urllib.parse import unquote
from weakref import ref

MASK: Final = "**********"
"""What pydantic writes instead of a secret."""
_MIN_CHARS: Final = 8
"""A shorter text could be part of an error by chance, and its mask would then reveal it."""
_MIN_WORD_CHARS: Final = 16
"""The same for a text of only letters, such as "password", and for the path of a URL."""


class _Secret:
    def __init__(self, text: str) -> None:
        self.text = text

    @cached_property
    def fragment(self) -> str:
        """A part that no encoding changes. Looking for it saves compiling most patterns."""
        return max(re.findall("[A-Za-z0-9]+", self.text), key=len, default="")

    @cached_property
    def pattern(self) -> re.Pattern[str]:
        return re.compile("".join(map(_match_spellings, self.text)))


def _match_spellings(char: str) -> str:
    """Libraries disagree on which characters a URL must encode, so each may appear in any form."""
    if char.isascii() and char.isalnum():
        return char
    data = char.encode(errors="replace")
    escaped = {char, repr(char)[1:-1], ascii(char)[1:-1], repr(data)[2:-1], json.dumps(char)[1:-1]}
    escaped |= {"+"} if char == " " else {"\\'"} if char == "'" else set()
    encoded = "".join(f"%{byte:02x}" for byte in data)
    return f"(?:(?i:{encoded})|{'|'.join(map(re.escape, sorted(escaped, key=len, reverse=True)))})"


def _is_distinctive(text: str) -> bool:
    return len(text) >= (_MIN_WORD_CHARS if text.isalpha() else _MIN_CHARS)


_in_use: Final[dict[ref[SecretTexts], list[_Secret]]] = {}


class SecretTexts:
    """`mask` hides these secrets for as long as this object exists."""

    def __init__(self, secrets: Iterable[str]) -> None:
        texts: set[str] = set()
        for each in map(str.strip, secrets):
            # A library that parses a URL may decode a secret in it, or cut it at a delimiter.
            forms = [each] if "://" in each else [each, unquote(each), *re.split("[#/?]", each)]
            texts.update(filter(_is_distinctive, forms))
            # A webhook's secret is its path, which a connection error quotes without the host.
            if each.startswith(("https://", "http://")):
                texts.update(
                    path for path in each.split("/", 3)[3:] if len(path) >= _MIN_WORD_CHARS
                )
        _in_use[ref(self, _in_use.pop)] = [*map(_Secret, texts)]


def has_secrets() -> bool:
    return bool(_in_use)


def mask(text: str) -> str:
    if not _in_use:
        return text
    # The copy is atomic. The longest secret goes first, because one can contain another.
    found = [each for of_job in _in_use.copy().values() for each in of_job if each.fragment in text]
    for secret in sorted(found, key=lambda each: -len(each.text)):
        text = secret.pattern.sub(MASK, text)
    return text
