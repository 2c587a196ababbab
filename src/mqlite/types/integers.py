"""The range of integers that databases store and the HTTP API accepts: signed, with 64 bits."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

MIN_INT64: Final = -(2**63)
MAX_INT64: Final = 2**63 - 1
Int64 = Annotated[int, msgspec.Meta(ge=MIN_INT64, le=MAX_INT64)]
"""An integer field whose range msgspec checks when it decodes a request."""
