"""The expression language of subscription filters: expr-lang v1.17.8 in pure Python.

    program = compile('subject == "a"', Env({"subject": STRING}), expect=bool)
    program.run({"subject": "a"})

Filters must behave exactly as in the Go implementation of expr-lang, including error messages and
their positions. The tests compare against its recorded results.

Compilation runs through `lexer`, `parser`, `checker`, `optimiser` and `evaluation.lowering`. Only
`message_filter.py` knows about queues: it defines the variables that a filter can use.
"""

from .budget import WORK_BUDGET as WORK_BUDGET, Budget as Budget
from .errors import (
    ExprError as ExprError,
    ExprRuntimeError as ExprRuntimeError,
    ExprSyntaxError as ExprSyntaxError,
    ExprTypeError as ExprTypeError,
)
from .program import MAX_NODES as MAX_NODES, Program as Program, compile as compile
from .types import Env as Env, Function as Function
