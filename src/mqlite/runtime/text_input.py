"""Normalizes text from files and environment variables: encodings, quotes and white space."""

from __future__ import annotations

import codecs
import re
from typing import Final

QUOTES: Final = "\"'\u201c\u201d\u2018\u2019"

_QUOTE_PAIRS: Final = ('""', "''", "\u201c\u201d", "\u2018\u2019")
_BOM: Final = "\ufeff"
# UTF-32 first: its little-endian mark starts with that of UTF-16.
_ENCODINGS_BY_BOM: Final = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_ALL_BOMS: Final = tuple(_ENCODINGS_BY_BOM)
_UTF16_AND_UTF32_BOMS: Final = tuple(bom for bom in _ALL_BOMS if bom != codecs.BOM_UTF8)
_VARIABLE_PATTERN: Final = (
    r"\$\{.*\}"  # ${TOKEN}
    r"|^\$\{"  # ${TOKEN, without its end
    r"|\$\(.*\)"  # $(TOKEN)
    r"|\{\{.*\}\}"  # {{ token }}
    r"|^\$+(?:env:)?[A-Za-z_]\w*$"  # $TOKEN, $$TOKEN or $env:TOKEN
    r"|[_-]\$[A-Z][A-Z0-9_]{2,}$"  # prefix_$TOKEN
    r"|^%[A-Za-z_]\w*%$"  # %TOKEN%
)


def strip_quotes_and_whitespace(text: str) -> str:
    """Returns a setting without the whitespace, byte order mark and matching quotes around it."""
    text = text.strip().removeprefix(_BOM).strip()
    # Quotes stay if the closing quote also occurs inside, as in `"a" and "b"`.
    while len(text) > 1 and text[0] + text[-1] in _QUOTE_PAIRS and text[-1] not in text[1:-1]:
        text = text[1:-1].strip()
    return text


def parse_bool(text: str, setting: str) -> bool:
    """Parses the value of an on/off setting. Raises a ValueError that names the setting."""
    if text.lower() in ("on", "true", "1", "yes"):
        return True
    if text.lower() in ("off", "false", "0", "no"):
        return False
    raise ValueError(f"{setting} must be on, true, 1, off, false or 0, got {text!r}")


def is_unexpanded_variable(text: str) -> bool:
    """Whether a setting refers to a variable that no shell or template engine has expanded, such
    as `$TOKEN`, `${TOKEN:?}`, `$(TOKEN)`, `%TOKEN%` or `{{ token }}`."""
    # This cheap test usually avoids compiling the pattern.
    may_match = any(mark in text for mark in "${%")
    return may_match and re.search(_VARIABLE_PATTERN, text) is not None


def to_utf8_without_bom(data: bytes) -> bytes:
    """Converts text that starts with a byte order mark to plain UTF-8. Other data is unchanged."""
    if not data.startswith(_ALL_BOMS):
        return data
    encoding = next(name for mark, name in _ENCODINGS_BY_BOM.items() if data.startswith(mark))
    try:
        return data.decode(encoding).encode()
    except UnicodeDecodeError:
        return data


def decode_text(data: bytes) -> str:
    """Decodes a file in UTF-8, or in UTF-16 or UTF-32 with a byte order mark. Raises ValueError,
    which names the encoding and quotes none of the data."""
    data = to_utf8_without_bom(data)
    # Such a mark is still there only if the data could not be decoded.
    if data.startswith(_UTF16_AND_UTF32_BOMS):
        raise ValueError("the UTF-16 or UTF-32 encoding is damaged; save it as UTF-8")
    if b"\0" in data[:2]:
        raise ValueError(
            "the encoding looks like UTF-16 without a byte order mark; save it as UTF-8"
        )
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(
            f"line {line} is not UTF-8 (the encoding may be Windows-1252 or Latin-1); save it as"
            " UTF-8"
        ) from None
