"""Decorators that declare a command's options and positional arguments.

They work like `click.option` and `click.argument`, but format the help in mqlite's style. A *flag*
is a boolean option, and a *parameter* is any option or positional argument.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

CommandFunction = Callable[..., None]
ParameterDecorator = Callable[[CommandFunction], CommandFunction]


class ValueOption(click.Option):
    """An option that takes a value. The help shows the name of its type as the placeholder."""

    def make_metavar(self, ctx: click.Context | None = None) -> str:  # click 8.1 passes no context
        return self.metavar or self.type.name


class Flag(click.Option):
    """A boolean option, written as `--all` or `--all=false`. Its value is None if it is omitted."""

    def __init__(self, *names: str, help: str) -> None:
        super().__init__(names, type=click.BOOL, help=help)

    def get_help_record(self, ctx: click.Context) -> tuple[str, str]:
        """Returns the flag's name and help text, without a placeholder for a value."""
        return self.opts[0], self.help or ""


def option(*names: str, **settings: Any) -> ParameterDecorator:
    """Declares an option that takes a value. The arguments are those of `click.option`."""
    return _declare(lambda: ValueOption(names, **settings))


def flag(*names: str, help: str) -> ParameterDecorator:
    return _declare(lambda: Flag(*names, help=help))


def positional(name: str, metavar: str, **settings: Any) -> ParameterDecorator:
    """Declares a positional argument, which the usage line shows as `metavar`."""
    return _declare(lambda: click.Argument([name], metavar=metavar, **settings))


def combine_parameters(*decorators: ParameterDecorator) -> ParameterDecorator:
    """Combines parameter decorators into one, so that several commands can share them."""

    def decorate(function: CommandFunction) -> CommandFunction:
        for decorator in reversed(decorators):  # Stacked decorators apply from last to first.
            function = decorator(function)
        return function

    return decorate


def parameter_label(param: click.Parameter | None) -> str:
    """Returns a parameter's name for error messages, such as `--max` or `<queue>`."""
    assert param is not None
    return param.opts[0] if isinstance(param, click.Option) else f"<{param.name}>"


def _declare(make_parameter: Callable[[], click.Parameter]) -> ParameterDecorator:
    """Returns a decorator that attaches a new parameter to a function, in the attribute from which
    click collects them."""

    def decorate(function: CommandFunction) -> CommandFunction:
        declared: list[click.Parameter] = function.__dict__.setdefault("__click_params__", [])
        declared.append(make_parameter())
        return function

    return decorate
