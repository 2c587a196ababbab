"""The expression language of subscription filters: expr-lang v1.17.8 in pure Python.

    program = compile('subject == "a"', Env({"subject": STRING}), expect=bool)
    program.run({"subject": "a"})

Filters must behave exactly as in the Go implementation of expr-lang, including error messages and
their positions. The tests compare against its recorded results.

Compilation runs through `lexer`, `parser`, `checker`, `optimiser` and `evaluation.lowering`. Only
`message_filter.py` knows about queues: it defines the variables that a filter can use.

These terms recur:

- Functions charge their work and memory to the evaluation's `Budget`, which raises if the
  evaluation costs too much. The budget also holds the local variables; a variable's index among
  them is its *slot*.
- A builtin such as `filter(xs, # > 1)` is a *loop*. It evaluates its *body*, here `# > 1`, for each
  element `#`.
- A `Walk` is a recursive function written as a generator, so that a deep tree cannot overflow
  Python's stack. Read `yield self.visit(child)` as a recursive call, and `completed_walk(x)` as
  plain `x`. `trampoline` runs it.
- `pos` is the source offset at which an error is reported.
- `values` describes how Python represents Go's types.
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
