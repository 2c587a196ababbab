"""The builtin functions of the expression language in which message filters are written.

Each family of functions has its own module. Importing this package registers all of them in
`BUILTINS`, where the parser, the type checker and the compiler look them up by name.

The decorators register each function with its compile-time type check. The functions check their
arguments again, because some types are known only at run time.

Each loop is a generator: at `result = yield item`, the evaluator runs the body for that element and
sends back the result.
"""

from . import containers, conversions, loops, numbers, strings, times
from .registry import BUILTINS

__all__ = ["BUILTINS", "containers", "conversions", "loops", "numbers", "strings", "times"]
