"""The site that `make docs` builds: these pages, and the docstrings of the package."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import mqlite

project = "mqlite for Python"
author = "the mqlite for Python authors"
release = mqlite.__version__

extensions = ["myst_parser", "sphinx.ext.autodoc"]
html_theme = "furo"
html_title = f"mqlite for Python {release}"
html_show_copyright = False
html_search_scorer = str(Path(__file__).with_name("search_order.js"))

# GitHub's anchors for headings, so that links work there and here.
myst_heading_anchors = 4

# Docstrings put names between single backquotes.
default_role = "code"
autodoc_member_order = "bysource"
autodoc_typehints = "signature"
autodoc_preserve_defaults = True
python_maximum_signature_line_length = 80


def _show_result_type(_app: Any, method: Any, _is_bound: bool) -> None:
    """Sphinx prefers a generated method's own annotation, which is only a type variable."""
    if hasattr(method, "__signature__") and method.__annotations__.get("return") == "T":
        method.__annotations__["return"] = method.__signature__.return_annotation


def _list_guides() -> list[str]:
    """Returns the pages that the index lists under "Guides", in their order."""
    index = Path(__file__).with_name("index.md").read_text("utf-8")
    guides = index.partition("\n## Guides\n")[2].partition("\n## ")[0]
    return re.findall(r"^[\w/-]+$", guides, re.MULTILINE)


def setup(app: Any) -> None:
    app.add_js_file(None, body=f"const GUIDES = {json.dumps(_list_guides())};")
    app.connect("autodoc-before-process-signature", _show_result_type)
