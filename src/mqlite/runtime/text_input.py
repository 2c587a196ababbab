"""Normalizes text from files and environment variables: encodings, quotes and white space."""

from __future__ import annotations

import json
import re
from typing import Final

QUOTES: Final = "\"'\u201c\u201d\u2018\u2019"

_QUOTE_PAIRS: Final = ('""', "''", "\u201c\u201d", "\u2018\u2019")
_BOM: Final = "\ufeff"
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
    """Converts a message's JSON body to plain UTF-8, if it starts with a byte order mark. Any other
    body may be binary, and is unchanged. Raises UnicodeDecodeError."""
    encoding = json.detect_encoding(data)
    has_bom = encoding in ("utf-8-sig", "utf-16", "utf-32")
    return data.decode(encoding).encode() if has_bom else data


def decode_text(data: bytes) -> str:
    """Decodes a file in UTF-8, UTF-16 or UTF-32. Raises ValueError, which names the line and the
    encoding, and quotes none of the data."""
    try:
        return data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding).count("\n") + 1
        encoding = error.encoding.upper()
        hint = " (it may be Windows-1252 or Latin-1)" if encoding == "UTF-8" else ""
        raise ValueError(f"line {line} is not {encoding}{hint}; save it as UTF-8") from None
