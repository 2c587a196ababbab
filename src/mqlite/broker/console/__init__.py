"""The console: static files below `/ui`, made for the browser and known when the broker starts.

They hold no data and no secret, so anybody may have them; all that they show comes from the API.
"""

from __future__ import annotations

import hashlib
import re
from functools import cache
from importlib.resources import files
from typing import Final

from mqlite.broker.asgi import Header, Scope, header
from mqlite.broker.routes import HttpResponse

ROOT: Final = "/ui"

_KINDS: Final = {
    ".html": b"text/html; charset=utf-8",
    ".css": b"text/css; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}
# The broker that is asked may be another one than that which serves the page.
_POLICY: Final = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
    b" connect-src 'self' http: https:; base-uri 'none'; form-action 'none';"
    b" frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_SPARE: Final = re.compile(rb"^ *(?://.*\n|/\*(?:[^*]|\*(?!/))*\*/\n|\n)?", re.MULTILINE)
_CSS_SPACES: Final = re.compile(rb"(?<=[{;:,]) | (?=[{}])")
_CONTINUED: Final = re.compile(rb"^(?!.*//)(.*[,{(\[])\n", re.MULTILINE)
_SAFE: Final[tuple[Header, ...]] = (
    (b"content-security-policy", _POLICY),
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-opener-policy", b"same-origin"),
)
_PAGE: Final[tuple[Header, ...]] = (*_SAFE, (b"cache-control", b"no-cache"))
_REDIRECT: Final[tuple[Header, ...]] = ((b"location", b"ui/"), *_PAGE)
_ASSET: Final[tuple[Header, ...]] = (
    *_SAFE,
    (b"cache-control", b"public, max-age=31536000, immutable"),
)


def page_for(path: str, scope: Scope) -> HttpResponse | None:
    """None for what is not the console's. A browser that opens the broker's address is led here."""
    if scope["method"] not in ("GET", "HEAD"):
        return None
    # Not by text/html, which Java's clients accept by default: programs get the discovery card.
    if path == "/" and b"application/xhtml+xml" in (header(scope, b"accept") or b""):
        return HttpResponse(302, b"", None, _REDIRECT)
    return pages().get(path)


def is_page_request(path: str, scope: Scope) -> bool:
    """Whether it asks for something below `/ui`, which needs no token even if it does not exist."""
    return scope["method"] in ("GET", "HEAD") and f"{path}/".startswith(f"{ROOT}/")


@cache
def pages() -> dict[str, HttpResponse]:
    """The answer for every path that there is. Those of the assets hold a hash of all of them, so
    that a browser may keep them, and never mixes two versions."""
    found = _read()
    page = found.pop("index.html")
    together = hashlib.sha256(b"\0".join(name.encode() + found[name] for name in sorted(found)))
    version = together.hexdigest()[:16]
    # All modules are asked for at once, not one after the other as they import each other.
    modules = "".join(
        f'<link rel="modulepreload" href="{version}/{name}">'
        for name in sorted(found)
        if name.endswith(".js")
    )
    page = page.replace(b"<!-- modules -->", modules.encode())
    page = page.replace(b'"static/', f'"{version}/'.encode())
    return {
        ROOT: HttpResponse(301, b"", None, _REDIRECT),
        f"{ROOT}/": HttpResponse(200, page, _kind("index.html"), _PAGE),
        **{
            f"{ROOT}/{version}/{name}": HttpResponse(200, content, _kind(name), _ASSET)
            for name, content in found.items()
        },
    }


def _read() -> dict[str, bytes]:
    """The files by their paths, with `/` between folders."""
    found: dict[str, bytes] = {}
    folders = [("", files(__name__) / "static")]
    for prefix, folder in folders:
        for entry in folder.iterdir():
            if entry.is_dir():
                folders.append((f"{prefix}{entry.name}/", entry))
            elif any(map(entry.name.endswith, _KINDS)):
                found[prefix + entry.name] = _compact(entry.name, entry.read_bytes())
    return found


def _compact(name: str, content: bytes) -> bytes:
    """Without indentation, comment lines and needless line breaks. No string in these files spans
    lines, and none in the style sheet has a space next to punctuation."""
    if name.endswith(".css"):
        return _CSS_SPACES.sub(b"", _SPARE.sub(b"", content))
    return _CONTINUED.sub(rb"\1", _SPARE.sub(b"", content)) if name.endswith(".js") else content


def _kind(name: str) -> Header:
    return b"content-type", _KINDS[name[name.rindex(".") :]]
