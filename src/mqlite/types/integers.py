"""The integers that are stored and that travel: 64 bits with a sign."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

MIN_INT64: Final = -(2**63)
MAX_INT64: Final = 2**63 - 1
Int64 = Annotated[int, msgspec.Meta(ge=MIN_INT64, le=MAX_INT64)]
"""An integer as it is stored and travels: 64 bits with a sign."""
