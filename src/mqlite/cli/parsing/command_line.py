"""Rewrites a command line that follows Go's conventions into a form that click can parse.

mqlite was first written in Go, and existing scripts rely on these conventions:

- An option takes one dash or two, as `--name value` or `--name=value`.
- A boolean option takes a value only after `=`.
- Any other option without `=` takes the next word as its value, even if that starts with a dash.
- Options and positional arguments can be mixed, until a bare `--`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import click

from mqlite.cli.parsing.parameters import Flag


class HelpRequested(Exception):
    """The command line contains `-h` or `--help`."""


class CommandLine(NamedTuple):
    """A parsed command line. Each of its `options` is a single word of the form `--name=value`."""

    options: list[str]
    positionals: list[str]

    def words(self) -> list[str]:
        """Returns the arguments to pass to click."""
        return [*self.options, "--", *self.positionals]


def parse_command_line(args: Sequence[str], known_options: dict[str, click.Option]) -> CommandLine:
    """Splits `args` into options and positional arguments. The keys of `known_options` are names
    without leading dashes.

    Raises HelpRequested, and click's NoSuchOption and BadOptionUsage.
    """
    line = CommandLine(options=[], positionals=[])
    remaining = iter(args)
    for word in remaining:
        if word == "--":
            line.positionals.extend(remaining)
        elif word == "-" or not word.startswith("-"):
            line.positionals.append(word)
        else:
            name, equals, value = word.removeprefix("-").removeprefix("-").partition("=")
            option = _find_option(word, name, known_options)
            if not equals:
                value = "true" if isinstance(option, Flag) else _take_value(remaining, name)
            line.options.append(f"--{name}={value}")
    return line


def _find_option(word: str, name: str, known_options: dict[str, click.Option]) -> click.Option:
    if name in known_options:
        return known_options[name]
    if name in ("h", "help"):
        raise HelpRequested
    raise click.NoSuchOption(word.partition("=")[0])


def _take_value(remaining: Iterator[str], option_name: str) -> str:
    try:
        return next(remaining)
    except StopIteration:
        raise click.BadOptionUsage(
            option_name, f"Option '--{option_name}' requires a value."
        ) from None
