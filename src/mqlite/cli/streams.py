"""Writes to the command's standard streams, so that a closed or broken stream never causes a
traceback."""

from __future__ import annotations

import errno
import io
import os
import stat
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, TextIO

from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.runtime.quoting import escape_to_one_line
from mqlite.runtime.similar_names import find_misspelled

RED: Final = 31
GREEN: Final = 32
YELLOW: Final = 33

_FILTER_EXCERPT: Final = lazy_regex(r"\n( \| .*\n \| \.*\^(?:\n.*)?)\Z")
"""Matches the end of a filter's error message: the line of the filter, the caret below it, and an
optional hint."""
_STREAM_NAMES_AND_MODES: Final = (("stdin", "r"), ("stdout", "w"), ("stderr", "w"))


class CommandError(Exception):
    """A command failed. The text is shown to the user, with `detail` on the lines below it."""

    def __init__(self, text: str, detail: str = "") -> None:
        super().__init__(text)
        self.detail = detail


def command_error_from_refusal(reason: str) -> CommandError:
    """Converts the error message for an invalid request to a CommandError. For an invalid filter
    expression, the lines that mark the error's position become the `detail`."""
    excerpt = _FILTER_EXCERPT.search(reason)
    if excerpt is None:
        return CommandError(reason)
    return CommandError(reason[: excerpt.start()], detail=excerpt[1])


class OutputLost(CommandError):
    """Writing to standard output failed."""


def reopen_closed_streams() -> None:
    """Makes the standard streams usable, even if the parent process closed them.

    A closed descriptor is reopened on the null device. Otherwise a database file could get that
    number, and output would corrupt it.
    """
    for descriptor, (name, mode) in enumerate(_STREAM_NAMES_AND_MODES):
        try:
            os.fstat(descriptor)
        except OSError:
            # A new descriptor gets the lowest free number, which is the closed one.
            os.open(os.devnull, os.O_RDWR)
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(descriptor, mode, closefd=False))
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8", errors="backslashreplace")


def is_stdout_connected() -> bool:
    """Whether standard output goes anywhere but the null device. `reopen_closed_streams` has
    already replaced a closed stream with that device."""
    try:
        status = os.fstat(sys.stdout.fileno())
    except io.UnsupportedOperation:  # The stream has no descriptor, like an `io.StringIO`.
        return True
    if sys.platform == "win32":
        if not stat.S_ISCHR(status.st_mode):
            return True
        try:  # NUL claims to be a terminal, but only a real console has a size.
            os.get_terminal_size(sys.stdout.fileno())
        except (OSError, ValueError):
            return False
        return True
    return not (stat.S_ISCHR(status.st_mode) and status.st_rdev == os.stat(os.devnull).st_rdev)


def write(text: str) -> None:
    """Writes `text` to standard output, unchanged. Raises OutputLost."""
    try:
        sys.stdout.write(text)
    except OSError as error:
        raise OutputLost(_write_error_text(error)) from None


def flush() -> None:
    """Flushes standard output. Raises OutputLost."""
    try:
        sys.stdout.flush()
    except OSError as error:
        raise OutputLost(_write_error_text(error)) from None


def discard_output() -> None:
    """Discards what standard output still buffers, because flushing it at exit would fail again."""
    _redirect_to_null(sys.stdout)


def flush_or_discard_stderr() -> None:
    """If flushing standard error failed at exit, Python would replace the exit code with 120."""
    try:
        sys.stderr.flush()
    except OSError:
        _redirect_to_null(sys.stderr)
    except ValueError:  # A worker's application has closed the stream.
        pass


def is_terminal(stream: TextIO) -> bool:
    """An application may have replaced the stream with an object that can only write and flush."""
    return hasattr(stream, "isatty") and stream.isatty()


def has_terminal_closed(stream: TextIO) -> bool:
    """Whether the stream leads to a terminal that has closed. A worker then skips its own writes.

    Ignoring their errors is not enough. The text would stay in the stream's buffer and make every
    later flush fail, such as the one with which `multiprocessing` starts a job's process.
    """
    try:
        os.write(stream.fileno(), b"")
    except OSError as error:
        return error.errno == errno.EIO
    except (AttributeError, ValueError):  # The application has replaced or closed the stream.
        pass
    return False


def _redirect_to_null(stream: TextIO) -> None:
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, stream.fileno())
    os.close(null)


def print_note(text: str) -> None:
    """Prints a remark for the user on standard error, with control characters escaped."""
    print_raw_to_stderr("\n".join(map(escape_to_one_line, text.split("\n"))))


def print_raw_to_stderr(text: str) -> None:
    """Prints text on standard error, ignoring write errors. The text may have colour codes, so the
    caller must sanitize it."""
    with suppress(OSError):
        print(text, file=sys.stderr, flush=True)


def _print_labeled(kind: str, message: str, color: int) -> None:
    """Prints `kind: message` on standard error, always as one line."""
    label = colorize(f"{kind}:", color, sys.stderr)
    print_raw_to_stderr(f"{label} {escape_to_one_line(message)}")


def print_error(message: str, detail: str = "") -> None:
    _print_labeled("error", message, RED)
    if detail:
        print_note(detail)


def warn(message: str) -> None:
    _print_labeled("warning", message, YELLOW)


def format_did_you_mean(word: str, known: Iterable[str], prefix: str = "", suffix: str = "") -> str:
    """Returns a suggestion such as `, did you mean 'receive'?`, or an empty string if no known word
    is similar. `prefix`, such as `--`, is put before the suggested word, and `suffix` after it."""
    word = word.lower()
    known = list(known)
    # If no known word is similar, suggest one that is part of `word`: 'lock' for 'lock-duration'.
    contained_words = [each for each in known if f"-{each}-" in f"-{word}-"]
    meant = find_misspelled(word, known, 0.7) or next(iter(contained_words), "")
    return f", did you mean '{prefix}{meant}{suffix}'?" if meant else ""


def colorize(text: str, color: int, stream: TextIO) -> str:
    """Returns `text` in colour if the stream is a terminal and NO_COLOR is not set."""
    if not is_terminal(stream) or "NO_COLOR" in os.environ:
        return text
    return f"\x1b[{color}m{text}\x1b[0m"


def _write_error_text(error: OSError) -> str:
    return f"cannot write to standard output: {error.strerror}"
