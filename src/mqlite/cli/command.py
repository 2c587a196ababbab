"""What every command has in common: its command line, its flags, and how it fails.

Command lines are in the manner of Go, and are put into the one form that click reads without doubt.
Long flags take one dash or two, `--flag value` or `--flag=value`; a boolean takes a value only
after `=`; flags and positionals mix until a bare `--`; the value of a flag is the next word,
whatever it looks like.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import wraps
from typing import Any, Final, NamedTuple

import click

from mqlite.cli import streams
from mqlite.cli.connect import IfMissing, Session, choose_target, overridden
from mqlite.cli.output import FORMS, Output
from mqlite.cli.streams import CommandError, refusal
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
        line = parse(args, options)
        self._check_arity(ctx, line.positionals)
        return super().parse_args(ctx, line.words())

    def get_help_option(self, ctx: click.Context) -> None:
        """None: `-h` is ours, since it may be spelled in any of Go's ways."""

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        """Click's, and the flags that have to be given."""
        needed = [one for one in self.params if isinstance(one, click.Option) and one.required]
        flags = [f"{one.opts[0]} {one.make_metavar(ctx)}" for one in needed]
        return [*super().collect_usage_pieces(ctx), *flags]

    def misused(self, ctx: click.Context, how: str) -> CommandError:
        """The error for a word or a flag too few, or a word too many, as scripts know it."""
        usage = " ".join([ctx.command_path, *self.collect_usage_pieces(ctx)])
        return CommandError(f"usage: {usage}; {how}")

    def _check_arity(self, ctx: click.Context, words: list[str]) -> None:
        given = len(words)
        wanted = [param for param in self.params if isinstance(param, click.Argument)]
        least = sum(param.required for param in wanted)
        most = given if any(param.nargs < 0 for param in wanted) else len(wanted)
        if not least <= given <= most:
            count = "1 argument" if given == 1 else f"{given} arguments"
            hint = "; a boolean flag takes its value after '='" if words[-1:] in _BOOLEANS else ""
            raise self.misused(ctx, f"got {count}{hint}")


class Integer(click.ParamType[int]):
    """An integer from `least` to `most`. What is no number is a misused flag; what is out
    of range is refused with the accepted values."""

    name = "n"

    def __init__(self, least: int, most: int = MAX_MS) -> None:
        self.least = least
        self.most = most

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            number = int(value)
        except ValueError:
            self.fail(f"{value!r} is not an integer", param)
        return self._bounded(number, param)

    def _bounded(self, number: int, param: click.Parameter | None) -> int:
        if self.least <= number <= self.most:
            return number
        open_end = self.most == MAX_MS and number < self.least
        bounds = f"{self.least} or more" if open_end else f"{self.least} to {self.most}"
        raise CommandError(f"{_named(param)} must be {bounds}, got {number}")


class Clamped(Integer):
    """An integer that counts as the nearest from `least` to `most`, as existing scripts rely on."""

    def _bounded(self, number: int, param: click.Parameter | None) -> int:
        return min(max(number, self.least), self.most)


class OneOf(click.ParamType[str | None]):
    """One of a few words; an empty one counts as not given."""

    name = "word"

    def __init__(self, *words: str) -> None:
        self.words = words

    def convert(
        self, value: str, param: click.Parameter | None, ctx: click.Context | None
    ) -> str | None:
        if value and value not in self.words:
            accepted = ", ".join(self.words[:-1]) + f" or {self.words[-1]}"
            raise CommandError(f"{_named(param)} must be {accepted}, got {value!r}")
        return value or None


class AnyCaseOf(OneOf):
    """`OneOf` in upper or lower case."""

    def convert(
        self, value: str, param: click.Parameter | None, ctx: click.Context | None
    ) -> str | None:
        return super().convert(value.lower(), param, ctx)


class DurationText(click.ParamType[str]):
    """A duration in Go's syntax plus `d` and `w`; passed on as text."""

    name = "duration"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            parse_duration(value)
        except ValueError:
            self.fail(f"{value!r} is not a duration such as 500ms, 30s, 1h30m, 7d or 2w", param)
        return value


class ValueOption(click.Option):
    """An option that takes a value, described by the name of its kind."""

    def make_metavar(self, ctx: click.Context) -> str:
        return self.metavar or self.type.name


SEQ: Final = Integer(1)
DURATION: Final = DurationText()
_FORM: Final = OneOf(*FORMS)
_BOOLEANS: Final = (["true"], ["false"])
_CREATING: Final = ("create-queue", "subscribe", "topics create", "key create", "demo")
"""The commands that can write something to a new database."""
_LISTING: Final = (
    *("list", "list-subscriptions", "topics list", "jobs list", "schedules list", "key list"),
    *("status", "observe"),
)
"""The commands that succeed on an empty database. Scripts rely on their output and exit code."""


def option(*names: str, **settings: Any) -> Callable[[CommandFunction], CommandFunction]:
    """An option that takes a value."""
    return _declare(lambda: ValueOption(names, **settings))


def flag(*names: str, help: str) -> Callable[[CommandFunction], CommandFunction]:
    """A boolean option; None when it was not given."""
    return _declare(lambda: Flag(*names, help=help))


def positional(
    name: str, metavar: str, **settings: Any
) -> Callable[[CommandFunction], CommandFunction]:
    return _declare(lambda: click.Argument([name], metavar=metavar, **settings))


def several(
    *declare: Callable[[CommandFunction], CommandFunction],
) -> Callable[[CommandFunction], CommandFunction]:
    """Parameters that some commands have in common, in their order."""

    def decorate(body: CommandFunction) -> CommandFunction:
        for each in reversed(declare):  # as decorators are applied
            body = each(body)
        return body

    return decorate


def command(name: str, *, help: str) -> Callable[[CommandFunction], Command]:
    """A command that is not addressed to a store."""
    return click.command(name, cls=Command, help=help, options_metavar="[flags]")


def located(body: CommandFunction) -> CommandFunction:
    """Adds `--app` and `--db`. They replace the variables that name the queue while the command
    runs, so they also take precedence over a configuration file."""

    @wraps(body)
    def call(*, app: str | None, db: str | None, **params: Any) -> None:
        check_one_location(app=app, db=db, endpoint=params.get("endpoint") or None)
        variables: dict[str, str | None] = {}
        if app is not None:
            from mqlite.cli.worker_app import variables_of

            variables = variables_of(app)
        elif db is not None:
            variables = {"MQLITE_DB": db, "MQLITE_ENDPOINT": None}
        with overridden(variables):
            body(**params)

    # Click reverses this list, so these are the last flags in the help.
    own = body.__dict__.get("__click_params__", [])
    call.__dict__["__click_params__"] = [
        ValueOption(["--db"], metavar="url", help="use this file or database URL (or MQLITE_DB)"),
        ValueOption(["--app"], metavar="module:app", help="use the queue of this application"),
        *own,
    ]
    return call


def check_one_location(**flags: str | None) -> None:
    """Raises CommandError. A blank flag is usually an unset variable, and must not select the
    default database."""
    given = [f"--{name}" for name, value in flags.items() if value is not None]
    if len(given) > 1:
        raise CommandError(f"{given[0]} and {given[1]} are mutually exclusive")
    for name, value in flags.items():
        if value is not None and not value.strip():
            raise CommandError(f"--{name} is blank")


def is_located() -> bool:
    """Whether the running command was given `--app` or `--db`."""
    given = click.get_current_context().params
    return bool(given["app"] or given["db"])


def store_command(
    name: str, *, help: str, piped: str = "text", locate: bool = True
) -> Callable[[CommandFunction], Command]:
    """A command on an embedded store or a broker; it is given a `Session` first. `piped` is the
    default of `--output` when standard output is not a terminal. Without `locate` the command
    declares `--app` and `--db` itself."""

    def decorate(body: CommandFunction) -> Command:
        @wraps(body)
        def call(*, endpoint: str | None, token: str | None, output: str, **params: Any) -> None:
            target = choose_target(endpoint, token)
            body(Session(target, Output(output), _if_missing(name)), **params)

        made = command(name, help=help)(located(call) if locate else call)
        made.params.extend(_connection_options(piped))
        return made

    return decorate


def _if_missing(name: str) -> IfMissing:
    """A new, empty file would hide that the command looks in the wrong place. Only a file that
    MQLITE_DB names is created by any command, because scripts rely on that."""
    if name in _CREATING:
        return "create"
    if is_located():
        return "refuse"
    if os.environ.get("MQLITE_DB"):
        return "create"
    return "empty" if name in _LISTING else "refuse"


def doing(
    name: str,
    do: Callable[..., object],
    takes: Callable[[CommandFunction], CommandFunction],
    help: str,
) -> Command:
    """A command that does one thing, and says to what. Its positionals are what `do` takes, after
    the queue's handle."""

    @store_command(name, help=help)
    @takes
    def act(session: Session, **given: Any) -> None:
        with session.connect() as mq:
            do(mq, *given.values())
        given.pop("lock_token", None)
        session.out.done(action=name.replace(" ", "-"), **given)

    return act


def _connection_options(piped: str) -> list[click.Parameter]:
    def by_destination() -> str:
        return "text" if sys.stdout is not None and sys.stdout.isatty() else piped

    form = "text" if piped == "text" else by_destination
    return [
        ValueOption(["--endpoint"], metavar="url", help="talk to this broker (or MQLITE_ENDPOINT)"),
        ValueOption(["--token"], metavar="bearer", help="token for the broker (or MQLITE_TOKEN)"),
        ValueOption(["--output"], type=_FORM, default=form, help="text or json"),
    ]


def _declare(make: Callable[[], click.Parameter]) -> Callable[[CommandFunction], CommandFunction]:
    def decorate(body: CommandFunction) -> CommandFunction:
        declared: list[click.Parameter] = body.__dict__.setdefault("__click_params__", [])
        declared.append(make())
        return body

    return decorate


def _named(param: click.Parameter | None) -> str:
    assert param is not None
    return param.opts[0] if isinstance(param, click.Option) else f"<{param.name}>"


def run(chosen: Command, name: str, args: list[str]) -> int:
    """Run one command; answers the exit code. Raises CommandError."""
    ctx = click.Context(chosen, info_name=f"mqlite {name}")
    try:
        with chosen.make_context(ctx.info_name, args) as ctx:
            chosen.invoke(ctx)
    except HelpRequested:
        streams.note(chosen.get_help(ctx))
    except click.MissingParameter as error:
        raise chosen.misused(ctx, f"{_named(error.param)} is required") from None
    except click.UsageError as error:
        if isinstance(error, click.BadParameter) and isinstance(error.param, click.Argument):
            raise CommandError(error.format_message()) from None
        streams.error(_misuse(error, chosen))
        streams.note(f"'{ctx.info_name} -h' lists the flags")
        return 2
    except InvalidArgument as error:
        raise refusal(str(error)) from None
    except MqliteError as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        reason = error.strerror or str(error)
        where = f"{error.filename}: " if error.filename else ""
        raise CommandError(where + reason) from None
    return 0


def _misuse(error: click.UsageError, chosen: click.Command) -> str:
    if not isinstance(error, click.NoSuchOption):
        return error.format_message()
    flags = [name.lstrip("-") for param in chosen.params for name in param.opts if name[:1] == "-"]
    given = error.option_name
    return f"no such flag {given!r}{streams.nearest(given.lstrip('-'), flags, '--')}"


# -- command lines ------------------------------------------------------------------------


class Flag(click.Option):
    """A boolean option: `--all`, `--all=false`. None when it was not given."""

    def __init__(self, *names: str, help: str) -> None:
        super().__init__(names, type=click.BOOL, help=help)

    def get_help_record(self, ctx: click.Context) -> tuple[str, str]:
        return self.opts[0], self.help or ""


class HelpRequested(Exception):
    """The command line asks for the command's flags."""


class CommandLine(NamedTuple):
    """A command line taken apart: `--name=value` words, and what is not a flag."""

    flags: list[str]
    positionals: list[str]

    def words(self) -> list[str]:
        return [*self.flags, "--", *self.positionals]


def parse(args: Sequence[str], options: dict[str, click.Option]) -> CommandLine:
    """Take `args` apart. `options` maps names without dashes.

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
            option = _option(word, name, options)
            if not equals:
                value = "true" if isinstance(option, Flag) else _next(rest, name)
            line.flags.append(f"--{name}={value}")
    return line


def _option(word: str, name: str, options: dict[str, click.Option]) -> click.Option:
    if name in options:
        return options[name]
    if name in ("h", "help"):
        raise HelpRequested
    raise click.NoSuchOption(word.partition("=")[0])


def _next(rest: Iterator[str], name: str) -> str:
    try:
        return next(rest)
    except StopIteration:
        raise click.BadOptionUsage(name, f"Option '--{name}' requires a value.") from None
