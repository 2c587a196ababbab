"""Regular expressions for the `matches` operator of filter expressions.

The RE2 library does the matching. The filter language comes from Go, so this module accepts only
Go's syntax, and rewords RE2's error messages to match Go's.

A running search cannot check the budget, so this module splits a search that might be slow into
steps.

RE2 is loaded only for an expression with `matches`, because loading it switches the GIL on in
free-threaded Python.
"""

from __future__ import annotations

from functools import cache, lru_cache
from typing import Any

from .budget import Budget
from .text import has_invalid_utf8, replace_invalid_utf8

_MAX_GROUP_NAME_LENGTH = 1000

_GO_MESSAGE_BY_RE2_MESSAGE = {
    "missing )": "missing closing )",
    "missing ]": "missing closing ]",
    "bad repetition operator": "invalid nested repetition operator",
    "no argument for repetition operator": "missing argument to repetition operator",
    "invalid repetition size": "invalid repeat count",
    "invalid perl operator": "invalid or unsupported Perl syntax",
    "invalid named capture group": "invalid named capture",
    "trailing \\": "trailing backslash at end of expression",
}


# RE2 compiles a pattern to instructions. We estimate its worst-case time per byte of text as
# (number of instructions + `_BASE_INSTRUCTIONS`) * `_SECONDS_PER_INSTRUCTION`. Typical searches
# are much faster: they take about a nanosecond per byte, whatever the pattern.
_SECONDS_PER_INSTRUCTION = 10e-9
_BASE_INSTRUCTIONS = 10

# A search cannot be interrupted, so its worst-case time is estimated first and compared with the
# time that the evaluation's `Budget` allows:
# - Below `_UNCHECKED_S` seconds, the search just runs.
# - Up to `_MAX_SEARCH_FRACTION` of the allowed time, the budget is checked before the search.
# - A longer search is split into steps that each take at most `_STEP_FRACTION` of the allowed time.
_UNCHECKED_S = 0.001
_MAX_SEARCH_FRACTION = 0.5
_STEP_FRACTION = 0.2

# Every search charges `_SEARCH_COST` units of work to the budget. A search that is split into steps
# also charges `_STEPPED_SEARCH_COST`.
_SEARCH_COST = 4
_STEPPED_SEARCH_COST = 2000

_STEPPED_SEARCH_MAX_MEMORY_BYTES = 32 * 1024 * 1024
"""The memory that RE2 may use for a search in steps."""


class PatternError(ValueError):
    """An invalid regular expression. The message is the same as in Go."""


class Re2NotInstalled(PatternError):
    """google-re2 lacks wheels for several platforms, so it is an extra."""


class Re2LoadError(ImportError):
    """google-re2 is installed but did not load, for example because no file could be opened."""


@cache
def load_re2() -> Any:
    """Returns the module `re2`. Raises Re2NotInstalled or Re2LoadError, and then tries again at the
    next call."""
    try:
        import re2
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and error.name == "re2":
            message = "the operator matches needs google-re2: install the extra mqlite[regex]"
            raise Re2NotInstalled(message) from None
        # The error's own text can name an install path, which must not reach a broker's clients.
        cause = getattr(error, "strerror", None) or type(error).__name__
        raise Re2LoadError(
            f"the operator matches needs google-re2, whose module re2 failed to load ({cause})"
        ) from error
    return re2


class Pattern:
    __slots__ = ("_compiled", "_instructions", "_seconds_per_byte", "_source")

    def __init__(self, source: bytes) -> None:
        """Raises re2.error."""
        self._source = source
        self._compiled = load_re2().compile(source, _options())
        self._instructions: int = self._compiled.programsize
        self._seconds_per_byte = (
            self._instructions + _BASE_INSTRUCTIONS
        ) * _SECONDS_PER_INSTRUCTION

    def search(self, budget: Budget, text: str | bytes) -> bool:
        """Returns whether the pattern matches anywhere in the text. A byte that is not valid UTF-8
        counts as the replacement character U+FFFD."""
        budget.charge_work(_SEARCH_COST)
        if isinstance(text, bytes):
            text = text.decode("utf-8", "surrogateescape")
        data = replace_invalid_utf8(text).encode()
        worst_case_s = len(data) * self._seconds_per_byte
        if worst_case_s < _UNCHECKED_S:
            return self._compiled.search(data) is not None
        if worst_case_s > _MAX_SEARCH_FRACTION * budget.allowed_seconds:
            return self._search_in_steps(budget, data)
        budget.charge_scan(data)
        budget.check_limits()
        return self._compiled.search(data) is not None

    def _search_in_steps(self, budget: Budget, data: bytes) -> bool:
        """Searches a long text in steps, and checks the budget between the steps.

        Each step searches a longer prefix of the text, starting from the beginning again. The slow
        part of a search is building the states of RE2's automaton, and RE2 caches those. So the
        previous prefix is scanned again quickly, and only the step's new bytes can be slow.

        The pattern is compiled as an `re2.Set`, because a set always uses that cache. With an
        ordinary compiled pattern, RE2 may give up on the cache and switch to a slower algorithm.
        """
        budget.charge_work(_STEPPED_SEARCH_COST + self._instructions)
        pattern_set = load_re2().Set.SearchSet(_options(_STEPPED_SEARCH_MAX_MEMORY_BYTES))
        pattern_set.Add(self._source)
        pattern_set.Compile()
        step_bytes = int(_STEP_FRACTION * budget.allowed_seconds / self._seconds_per_byte) + 1
        found = None
        for end in range(step_bytes, len(data) + step_bytes, step_bytes):
            prefix = memoryview(data)[:end]
            budget.charge_scan(prefix)
            budget.check_limits()
            found = pattern_set.Match(prefix)
        # Only the last step, which searches the whole text, decides the result. An earlier match
        # can be wrong: `a$` matches the prefix "a" of the text "ab".
        return found is not None


def _options(max_memory_bytes: int | None = None) -> Any:
    options = load_re2().Options()
    options.log_errors = False
    # Only the existence of a match matters.
    options.never_capture = True
    if max_memory_bytes:
        options.max_mem = max_memory_bytes
    return options


def compile(pattern: str) -> Pattern:
    """Compiles a pattern for unanchored, linear-time matching. Raises PatternError or
    Re2LoadError."""
    load_re2()
    if has_invalid_utf8(pattern):
        raise PatternError("error parsing regexp: invalid UTF-8")
    if "\\C" in pattern or not pattern.isascii():
        _refuse_non_go_syntax(pattern)
    return _compile(pattern)


# The cache is small, because a compiled pattern can take megabytes. A pattern that is a literal in
# an expression does not need the cache, because the compiled expression keeps it.
@lru_cache(maxsize=16)
def _compile(pattern: str) -> Pattern:
    try:
        # Use bytes, because RE2 would encode a str again for each search.
        return Pattern(pattern.encode())
    except load_re2().error as error:
        raise PatternError(_go_message(error.args[0].decode("utf-8", "replace"))) from None


def _refuse_non_go_syntax(pattern: str) -> None:
    """Rejects what RE2 accepts but Go does not: `\\C`, and non-ASCII group names."""
    position, in_brackets = 0, False
    while position < len(pattern):
        if pattern.startswith("\\Q", position) and not in_brackets:
            # Everything from `\Q` to `\E` is literal text.
            end = pattern.find("\\E", position)
            position = len(pattern) if end < 0 else end + 2
        elif pattern.startswith("\\C", position):
            raise PatternError("error parsing regexp: invalid escape sequence: `\\C`")
        elif pattern[position] == "\\":
            position += 2  # Skip the escaped character too.
        elif in_brackets:
            # A `]` closes the brackets, unless it belongs to a named class such as `[:alpha:]`. So
            # skip a named class as a whole. No named class is longer than 16 characters.
            if pattern.startswith("[:", position):
                class_end = pattern.find(":]", position, position + 16)
                position = position + 1 if class_end < 0 else class_end + 2
            else:
                in_brackets = pattern[position] != "]"
                position += 1
        elif pattern[position] == "[":
            in_brackets = True
            position += 2 if pattern.startswith("[^", position) else 1
            if pattern.startswith("]", position):  # directly after `[` or `[^`, a `]` is literal
                position += 1
        else:
            _check_group_name(pattern, position)
            position += 1


def _check_group_name(pattern: str, position: int) -> None:
    """Raises PatternError if a named group starts at `position` and its name is not ASCII."""
    if not pattern.startswith(("(?P<", "(?<"), position):
        return
    end = pattern.find(">", position, position + _MAX_GROUP_NAME_LENGTH)
    if end > 0 and not pattern[position:end].isascii():
        shown = pattern[position : end + 1]
        raise PatternError(f"error parsing regexp: invalid named capture: `{shown}`")


def _go_message(text: str) -> str:
    """Converts RE2's error message, "problem: fragment of the pattern", to Go's wording."""
    problem, _, fragment = text.partition(": ")
    message = f"error parsing regexp: {_GO_MESSAGE_BY_RE2_MESSAGE.get(problem, problem)}"
    return f"{message}: `{fragment}`" if fragment else f"{message}: ``"
