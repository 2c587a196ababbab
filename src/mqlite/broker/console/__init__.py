"""The web console: static files under `/ui`, which are loaded and minified when the broker starts.

The files contain no data or secrets, so they need no token. Everything that the console shows comes
from the API.
"""

from __future__ import annotations

import hashlib
import re
from functools import cache
from importlib.resources import files
from typing import Final

from mqlite.broker.asgi import Header, Scope, get_header
from mqlite.broker.routes import HttpResponse

CONSOLE_PATH: Final = "/ui"

_CONTENT_TYPES: Final = {
    ".html": b"text/html; charset=utf-8",
    ".css": b"text/css; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}
# `connect-src` allows any host, because the console can connect to a broker other than the one that
# serves it.
_CONTENT_SECURITY_POLICY: Final = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
    b" connect-src 'self' http: https:; base-uri 'none'; form-action 'none';"
    b" frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_INDENTS_AND_COMMENTS: Final = re.compile(
    rb"^ *(?://.*\n|/\*(?:[^*]|\*(?!/))*\*/\n|\n)?", re.MULTILINE
)
"""Matches a line's indentation, and also the rest of the line if that is empty or a comment."""
_CSS_SPACES: Final = re.compile(rb"(?<=[{;:,]) | (?=[{}])")
"""Matches a space after one of `{;:,` or before a brace."""
_JS_LINE_BREAKS: Final = re.compile(rb"^(?!.*//)(.*[,{(\[])\n", re.MULTILINE)
"""Matches a line that can be joined to the next: it ends with a comma or an opening bracket, and
contains no `//`."""
_SECURITY_HEADERS: Final[tuple[Header, ...]] = (
    (b"content-security-policy", _CONTENT_SECURITY_POLICY),
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-opener-policy", b"same-origin"),
)
_PAGE_HEADERS: Final[tuple[Header, ...]] = (*_SECURITY_HEADERS, (b"cache-control", b"no-cache"))
_REDIRECT_HEADERS: Final[tuple[Header, ...]] = ((b"location", b"ui/"), *_PAGE_HEADERS)
_ASSET_HEADERS: Final[tuple[Header, ...]] = (
    *_SECURITY_HEADERS,
    (b"cache-control", b"public, max-age=31536000, immutable"),
)


def console_response(path: str, scope: Scope) -> HttpResponse | None:
    """Returns the response for a console path, or None for any other. A browser that opens `/` is
    redirected to the console."""
    if scope["method"] not in ("GET", "HEAD"):
        return None
    # Only browsers are redirected; programs get the JSON description of the broker. Java's HTTP
    # clients also accept text/html by default, so a browser is recognized by accepting XHTML.
    if path == "/" and b"application/xhtml+xml" in (get_header(scope, b"accept") or b""):
        return HttpResponse(302, b"", content_type=None, headers=_REDIRECT_HEADERS)
    return responses_by_path().get(path)


def is_page_request(path: str, scope: Scope) -> bool:
    """Whether this is a GET or HEAD under `/ui`, which needs no token even if the file does not
    exist."""
    return scope["method"] in ("GET", "HEAD") and f"{path}/".startswith(f"{CONSOLE_PATH}/")


@cache
def responses_by_path() -> dict[str, HttpResponse]:
    """Returns the responses for the console's page and its assets, by path.

    Asset paths contain a hash of all assets, so a browser can cache them indefinitely and never
    mixes two versions.
    """
    contents = _read_static_files()
    page = contents.pop("index.html")
    digest = hashlib.sha256(b"\0".join(name.encode() + contents[name] for name in sorted(contents)))
    version = digest.hexdigest()[:16]
    # Preload all modules in parallel. Otherwise the browser would discover them one import at a
    # time.
    modules = "".join(
        f'<link rel="modulepreload" href="{version}/{name}">'
        for name in sorted(contents)
        if name.endswith(".js")
    )
    page = page.replace(b"<!-- modules -->", modules.encode())
    page = page.replace(b'"static/', f'"{version}/'.encode())
    return {
        CONSOLE_PATH: HttpResponse(301, b"", content_type=None, headers=_REDIRECT_HEADERS),
        f"{CONSOLE_PATH}/": HttpResponse(200, page, _content_type("index.html"), _PAGE_HEADERS),
        **{
            f"{CONSOLE_PATH}/{version}/{name}": HttpResponse(
                200, content, _content_type(name), _ASSET_HEADERS
            )
            for name, content in contents.items()
        },
    }


def _read_static_files() -> dict[str, bytes]:
    """Returns the minified files by relative path, with `/` as the separator."""
    contents: dict[str, bytes] = {}
    folders = [("", files(__name__) / "static")]
    # The loop also visits the subfolders that it appends.
    for prefix, folder in folders:
        for entry in folder.iterdir():
            if entry.is_dir():
                folders.append((f"{prefix}{entry.name}/", entry))
            elif any(map(entry.name.endswith, _CONTENT_TYPES)):
                contents[prefix + entry.name] = _minify(entry.name, entry.read_bytes())
    return contents


def _minify(name: str, content: bytes) -> bytes:
    """Removes indentation, comment lines and needless line breaks.

    Regular expressions suffice because no string in these files spans lines, and no string in the
    style sheet has a space next to punctuation.
    """
    if name.endswith(".css"):
        return _CSS_SPACES.sub(b"", _INDENTS_AND_COMMENTS.sub(b"", content))
    return (
        _JS_LINE_BREAKS.sub(rb"\1", _INDENTS_AND_COMMENTS.sub(b"", content))
        if name.endswith(".js")
        else content
    )


def _content_type(name: str) -> Header:
    return b"content-type", _CONTENT_TYPES[name[name.rindex(".") :]]
