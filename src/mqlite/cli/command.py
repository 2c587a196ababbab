"""What all commands share: command-line parsing, common flags and error handling.

Command lines follow Go's conventions, and are normalized before click parses them:

- Long flags take one dash or two, as `--flag value` or `--flag=value`.
- A boolean flag takes a value only after `=`.
- Flags and positional arguments can be mixed, until a bare `--`.
- The word after a non-boolean flag without `=` is its value, even if it starts with a dash.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import wraps
from typing import Any, Final, NamedTuple

import click

from mqlite.cli import streams
from mqlite.cli.connect import CommandContext, IfMissing, choose_broker_address, override_env_vars
from mqlite.cli.output import OUTPUT_FORMATS, Output
from mqlite.cli.streams import CommandError, command_error_from_refusal
from mqlite.durations import MAX_MS, parse_duration
from mqlite.errors import InvalidArgument, MqliteError

CommandFunction = Callable[..., None]


class Command(click.Command):
    """A click command that reads Go-style command lines."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        options = {
            name.removeprefix("--"): param
            for param in self.params
            if isinstance(param, click.Option)
            for name in param.opts
        }
        line = parse_command_line(args, options)
        self._check_arity(ctx, line.positionals)
        return super().parse_args(ctx, line.words())

    def get_help_option(self, ctx: click.Context) -> None:
        """Disables click's help option. `parse_command_line` recognizes a request for help instead, because Go's
        conventions also allow `-h` and `-help`."""

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        """Adds the required flags to click's usage line."""
        required_options = [
            parameter
            for parameter in self.params
            if isinstance(parameter, click.Option) and parameter.required
        ]
        flags = [
            f"{parameter.opts[0]} {parameter.make_metavar(ctx)}" for parameter in required_options
        ]
        return [*super().collect_usage_pieces(ctx), *flags]

    def usage_error(self, ctx: click.Context, problem: str) -> CommandError:
        """Returns the error for a missing flag or a wrong number of arguments. Scripts rely on its
        `usage:` format."""
        usage = " ".join([ctx.command_path, *self.collect_usage_pieces(ctx)])
        return CommandError(f"usage: {usage}; {problem}")

    def _check_arity(self, ctx: click.Context, words: list[str]) -> None:
        word_count = len(words)
        arguments = [param for param in self.params if isinstance(param, click.Argument)]
        minimum = sum(param.required for param in arguments)
        maximum = word_count if any(param.nargs < 0 for param in arguments) else len(arguments)
        if not minimum <= word_count <= maximum:
            count = "1 argument" if word_count == 1 else f"{word_count} arguments"
            hint = (
                "; a boolean flag takes its value after '='"
                if words[-1:] in _BOOLEAN_ENDINGS
                else ""
            )
            raise self.usage_error(ctx, f"got {count}{hint}")


class Integer(click.ParamType[int]):
    """An integer within a range. A non-number is a usage error (exit code 2), while a number out of
    range is a CommandError (exit code 1) that names the range."""

    name = "n"

    def __init__(self, minimum: int, maximum: int = MAX_MS) -> None:
        self.minimum = minimum
        self.maximum = maximum

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            number = int(value)
        except ValueError:
            self.fail(f"{value!r} is not an integer", param)
        return self._bounded(number, param)

    def _bounded(self, number: int, param: click.Parameter | None) -> int:
        if self.minimum <= number <= self.maximum:
            return number
        only_minimum_matters = self.maximum == MAX_MS and number < self.minimum
        bounds = (
            f"{self.minimum} or more"
            if only_minimum_matters
            else f"{self.minimum} to {self.maximum}"
        )
        raise CommandError(f"{_parameter_label(param)} must be {bounds}, got {number}")


class ClampedInteger(Integer):
    """An integer that is clamped to its range instead of rejected, because existing scripts rely on
    that."""

    def _bounded(self, number: int, param: click.Parameter | None) -> int:
        return min(max(number, self.minimum), self.maximum)


class OneOf(click.ParamType[str | None]):
    """One of a fixed set of words. An empty value counts as not given."""

    name = "word"

    def __init__(self, *words: str) -> None:
        self.words = words

    def convert(
        self, value: str, param: click.Parameter | None, ctx: click.Context | None
    ) -> str | None:
        if value and value not in self.words:
            accepted = ", ".join(self.words[:-1]) + f" or {self.words[-1]}"
            raise CommandError(f"{_parameter_label(param)} must be {accepted}, got {value!r}")
        return value or None


class AnyCaseOf(OneOf):
    """A case-insensitive `OneOf`."""

    def convert(
        self, value: str, param: click.Parameter | None, ctx: click.Context | None
    ) -> str | None:
        return super().convert(value.lower(), param, ctx)


class DurationText(click.ParamType[str]):
    """A duration in Go's syntax, plus the units `d` and `w`. It is validated, but stays a
    string."""

    name = "duration"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            parse_duration(value)
        except ValueError:
            self.fail(f"{value!r} is not a duration such as 500ms, 30s, 1h30m, 7d or 2w", param)
        return value


class ValueOption(click.Option):
    """An option that takes a value. The help shows the name of its type as the placeholder."""

    def make_metavar(self, ctx: click.Context) -> str:
        return self.metavar or self.type.name


POSITIVE_INTEGER: Final = Integer(1)
"""The type of a sequence number, or of another positive integer."""
DURATION: Final = DurationText()
_OUTPUT_FORMAT: Final = OneOf(*OUTPUT_FORMATS)
_BOOLEAN_ENDINGS: Final = (["true"], ["false"])
"""The endings of a list of positional arguments which suggest that the user wrote `--flag true`
instead of `--flag=true`."""
_CREATING_COMMANDS: Final = ("create-queue", "subscribe", "topics create", "key create", "demo")
"""The commands that create the database if it does not exist."""
_LISTING_COMMANDS: Final = (
    *("list", "list-subscriptions", "topics list", "jobs list", "schedules list", "key list"),
    *("status", "observe"),
)
"""The commands that report an empty database, instead of failing, if the default database file does
not exist. Scripts rely on their output and exit code."""


def option(*names: str, **settings: Any) -> Callable[[CommandFunction], CommandFunction]:
    """Declares an option that takes a value."""
    return _declare(lambda: ValueOption(names, **settings))


def flag(*names: str, help: str) -> Callable[[CommandFunction], CommandFunction]:
    """Declares a boolean option, whose value is None if it was not given."""
    return _declare(lambda: Flag(*names, help=help))


def positional(
    name: str, metavar: str, **settings: Any
) -> Callable[[CommandFunction], CommandFunction]:
    return _declare(lambda: click.Argument([name], metavar=metavar, **settings))


def combine_parameters(
    *declare: Callable[[CommandFunction], CommandFunction],
) -> Callable[[CommandFunction], CommandFunction]:
    """Combines parameter decorators into one, so that several commands can share them."""

    def decorate(body: CommandFunction) -> CommandFunction:
        for each in reversed(declare):  # Decorators apply from last to first.
            body = each(body)
        return body

    return decorate


def command(name: str, *, help: str) -> Callable[[CommandFunction], Command]:
    """Declares a command that manages its own connection, if it needs one."""
    return click.command(name, cls=Command, help=help, options_metavar="[flags]")


def with_location_options(body: CommandFunction) -> CommandFunction:
    """Adds `--app` and `--db` to a command. While the command runs, these flags override the
    environment variables that select the database or broker. A configuration file only fills in
    unset variables, so the flags also take precedence over that file."""

    @wraps(body)
    def call(*, app: str | None, db: str | None, **params: Any) -> None:
        check_one_location(app=app, db=db, endpoint=params.get("endpoint") or None)
        variables: dict[str, str | None] = {}
        if app is not None:
            from mqlite.cli.worker_app import connection_variables_of_app

            variables = connection_variables_of_app(app)
        elif db is not None:
            variables = {"MQLITE_DB": db, "MQLITE_ENDPOINT": None}
        with override_env_vars(variables):
            body(**params)

    # Click collects a function's parameters in `__click_params__`, and then reverses that list. So
    # the help shows these two flags after those of `body`.
    existing_parameters = body.__dict__.get("__click_params__", [])
    call.__dict__["__click_params__"] = [
        ValueOption(["--db"], metavar="url", help="use this file or database URL (or MQLITE_DB)"),
        ValueOption(["--app"], metavar="module:app", help="use the queue of this application"),
        *existing_parameters,
    ]
    return call


def check_one_location(**flags: str | None) -> None:
    """Raises CommandError if more than one flag is given, or if one is blank. A blank flag usually
    comes from an unset shell variable, and must not select the default database."""
    given_flags = [f"--{name}" for name, value in flags.items() if value is not None]
    if len(given_flags) > 1:
        raise CommandError(f"{given_flags[0]} and {given_flags[1]} are mutually exclusive")
    for name, value in flags.items():
        if value is not None and not value.strip():
            raise CommandError(f"--{name} is blank")


def has_location_option() -> bool:
    """Whether the running command was given `--app` or `--db`."""
    params = click.get_current_context().params
    return bool(params["app"] or params["db"])


def session_command(
    name: str, *, help: str, piped_format: str = "text", add_location_options: bool = True
) -> Callable[[CommandFunction], Command]:
    """Declares a command that works on a database or a broker. Its function gets a `CommandContext` as the
    first argument.

    `piped_format` is the default of `--output` when standard output is not a terminal. With
    `add_location_options=False`, the command declares `--app` and `--db` itself.
    """

    def decorate(body: CommandFunction) -> Command:
        @wraps(body)
        def call(*, endpoint: str | None, token: str | None, output: str, **params: Any) -> None:
            target = choose_broker_address(endpoint, token)
            body(CommandContext(target, Output(output), _if_missing(name)), **params)

        new_command = command(name, help=help)(
            with_location_options(call) if add_location_options else call
        )
        new_command.params.extend(_connection_options(piped_format))
        return new_command

    return decorate


def _if_missing(name: str) -> IfMissing:
    """Returns what the command `name` does if the database file does not exist.

    Creating an empty file would hide a wrong path, so most commands do not create one. However, if
    the user has set MQLITE_DB and gives neither `--app` nor `--db`, they do create the file,
    because scripts rely on that.
    """
    if name in _CREATING_COMMANDS:
        return "create"
    if has_location_option():
        return "refuse"
    if os.environ.get("MQLITE_DB"):
        return "create"
    return "empty" if name in _LISTING_COMMANDS else "refuse"


def command_from_method(
    name: str,
    method: Callable[..., object],
    parameters: Callable[[CommandFunction], CommandFunction],
    help: str,
) -> Command:
    """Builds a command that calls one method of the handle (`MQ`) and prints a confirmation.

    `method` gets the handle and the positional arguments that `parameters` declares.
    """

    @session_command(name, help=help)
    @parameters
    def act(session: CommandContext, **argument_values: Any) -> None:
        with session.connect() as mq:
            method(mq, *argument_values.values())
        # The confirmation repeats the arguments, except for the lock token.
        argument_values.pop("lock_token", None)
        session.out.print_confirmation(action=name.replace(" ", "-"), **argument_values)

    return act


def _connection_options(piped: str) -> list[click.Parameter]:
    def format_for_stdout() -> str:
        return "text" if sys.stdout is not None and sys.stdout.isatty() else piped

    default_format = "text" if piped == "text" else format_for_stdout
    return [
        ValueOption(["--endpoint"], metavar="url", help="talk to this broker (or MQLITE_ENDPOINT)"),
        ValueOption(["--token"], metavar="bearer", help="token for the broker (or MQLITE_TOKEN)"),
        ValueOption(["--output"], type=_OUTPUT_FORMAT, default=default_format, help="text or json"),
    ]


def _declare(make: Callable[[], click.Parameter]) -> Callable[[CommandFunction], CommandFunction]:
    """Returns a decorator that adds the parameter from `make` to a function, as click's own
    decorators do."""

    def decorate(body: CommandFunction) -> CommandFunction:
        declared: list[click.Parameter] = body.__dict__.setdefault("__click_params__", [])
        declared.append(make())
        return body

    return decorate


def _parameter_label(param: click.Parameter | None) -> str:
    assert param is not None
    return param.opts[0] if isinstance(param, click.Option) else f"<{param.name}>"


def run_command(chosen_command: Command, name: str, args: list[str]) -> int:
    """Runs one command and returns its exit code. Raises CommandError."""
    ctx = click.Context(chosen_command, info_name=f"mqlite {name}")
    try:
        with chosen_command.make_context(ctx.info_name, args) as ctx:
            chosen_command.invoke(ctx)
    except HelpRequested:
        streams.print_note(chosen_command.get_help(ctx))
    except click.MissingParameter as error:
        raise chosen_command.usage_error(
            ctx, f"{_parameter_label(error.param)} is required"
        ) from None
    except click.UsageError as error:
        if isinstance(error, click.BadParameter) and isinstance(error.param, click.Argument):
            raise CommandError(error.format_message()) from None
        streams.print_error(_usage_error_text(error, chosen_command))
        streams.print_note(f"'{ctx.info_name} -h' lists the flags")
        return 2  # The exit code for a usage error.
    except InvalidArgument as error:
        raise command_error_from_refusal(str(error)) from None
    except MqliteError as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        reason = error.strerror or str(error)
        where = f"{error.filename}: " if error.filename else ""
        raise CommandError(where + reason) from None
    return 0


def _usage_error_text(error: click.UsageError, chosen_command: click.Command) -> str:
    if not isinstance(error, click.NoSuchOption):
        return error.format_message()
    flags = [
        name.lstrip("-")
        for param in chosen_command.params
        for name in param.opts
        if name[:1] == "-"
    ]
    flag_name = error.option_name
    return f"no such flag {flag_name!r}{streams.format_did_you_mean(flag_name.lstrip('-'), flags, '--')}"


# -- command lines ------------------------------------------------------------------------


class Flag(click.Option):
    """A boolean option: `--all`, `--all=false`. None when it was not given."""

    def __init__(self, *names: str, help: str) -> None:
        super().__init__(names, type=click.BOOL, help=help)

    def get_help_record(self, ctx: click.Context) -> tuple[str, str]:
        return self.opts[0], self.help or ""


class HelpRequested(Exception):
    """The command line contains `-h` or `--help`."""


class CommandLine(NamedTuple):
    """A parsed command line: the flags as `--name=value` words, and the positional arguments."""

    flags: list[str]
    positionals: list[str]

    def words(self) -> list[str]:
        return [*self.flags, "--", *self.positionals]


def parse_command_line(args: Sequence[str], options: dict[str, click.Option]) -> CommandLine:
    """Splits `args` into flags and positional arguments. The keys of `options` are names without
    dashes.

    Raises HelpRequested, and click's NoSuchOption and BadOptionUsage.
    """
    line = CommandLine([], [])
    rest = iter(args)
    for word in rest:
        if word == "--":
            line.positionals.extend(rest)
        elif word == "-" or not word.startswith("-"):
            line.positionals.append(word)
        else:
            name, equals, value = word.removeprefix("-").removeprefix("-").partition("=")
            option = _find_option(word, name, options)
            if not equals:
                value = "true" if isinstance(option, Flag) else _flag_value(rest, name)
            line.flags.append(f"--{name}={value}")
    return line


def _find_option(word: str, name: str, options: dict[str, click.Option]) -> click.Option:
    if name in options:
        return options[name]
    if name in ("h", "help"):
        raise HelpRequested
    raise click.NoSuchOption(word.partition("=")[0])


def _flag_value(rest: Iterator[str], name: str) -> str:
    try:
        return next(rest)
    except StopIteration:
        raise click.BadOptionUsage(name, f"Option '--{name}' requires a value.") from None
