"""The builtin functions of the expression language in which message filters are written.

Each family of functions has its own module. Importing this package registers all of them in
`BUILTINS`, where the parser, the type checker and the compiler look them up by name.
"""

from . import containers, conversions, loops, numbers, strings, times
from .registry import BUILTINS

__all__ = ["BUILTINS", "containers", "conversions", "loops", "numbers", "strings", "times"]
