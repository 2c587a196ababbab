"""Warnings that point to the application's code."""

from __future__ import annotations

import os
import sys
import warnings
from typing import Final

_MQLITE_DIRECTORY: Final = os.path.dirname(os.path.dirname(__file__)) + os.sep


def warn_at_user_code(text: str) -> None:
    """Issues a warning, attributed to the first caller outside of mqlite."""
    level = 1
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_code.co_filename.startswith(_MQLITE_DIRECTORY):
        level += 1
        frame = frame.f_back
    warnings.warn(text, stacklevel=level)
