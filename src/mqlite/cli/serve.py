"""`mqlite serve`: the broker, its settings, and what it says when it starts."""

from __future__ import annotations

import errno
import ipaddress
import logging
import os
import shlex
import shutil
import signal
import sys
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

import mqlite
from mqlite.cli import connect, streams
from mqlite.cli.command import command, flag, is_located, located, option
from mqlite.cli.settings import CONFIG, read_settings
from mqlite.cli.streams import CommandError
from mqlite.errors import InvalidArgument
from mqlite.requests.checks import bearer_token
from mqlite.runtime.text_input import unwrapped
from mqlite.types.keys import generate_token

if TYPE_CHECKING:
    from mqlite.broker.monitoring import MetricsSetting
    from mqlite.broker.serve import ServeOptions
    from mqlite.embedded import Embedded

DEFAULT_ADDR: Final = ":6754"

_OFF: Final = ("off", "false", "0", "no")
_ON: Final = ("on", "true", "1", "yes")


class Auth(NamedTuple):
    """The tokens to accept, or "off"; `generated` is one made up for this run."""

    tokens: list[str] | Literal["off"]
    generated: str = ""

    def __repr__(self) -> str:
        return f"Auth({'off' if self.tokens == 'off' else len(self.tokens)})"


@command("serve", help="Run a broker on the database of MQLITE_DB until it is stopped.")
@located
@CONFIG
@option("--addr", help="address to listen on (or MQLITE_ADDR; default :6754)")
@flag("--insecure-allow-remote", help="without auth, accept connections from other machines")
@option(
    "--allowed-hosts",
    metavar="name,name",
    help="without auth, Host names to accept besides IP addresses and localhost (or"
    " MQLITE_ALLOWED_HOSTS)",
)
@flag("--metrics", help="serve /metrics to monitors and administrators (or MQLITE_METRICS=on)")
@option(
    "--diagnostic-log",
    metavar="path",
    help="also log failures and recoveries to this file (or MQLITE_DIAGNOSTIC_LOG)",
)
def serve(
    config: str | None,
    addr: str | None,
    insecure_allow_remote: bool | None,
    allowed_hosts: str | None,
    metrics: bool | None,
    diagnostic_log: str | None,
) -> None:
    if is_located() and connect.variable("MQLITE_ENDPOINT"):
        raise CommandError("the application of --app uses a broker; give its database as --db")
    settings = read_settings(config)
    with settings.in_environment():
        address = listen_address(addr, connect.variable("MQLITE_ADDR"))
        auth = broker_auth(connect.variable("MQLITE_TOKENS"))
        if auth.tokens == "off" and not (insecure_allow_remote or is_loopback(address)):
            raise CommandError(
                f"refusing to serve on {address} with MQLITE_TOKENS=off: other machines could reach"
                f" it. Use --addr 127.0.0.1:{_port(address)}, or --insecure-allow-remote"
            )
        from mqlite.broker.crossorigin import origin_setting
        from mqlite.broker.serve import ServeOptions

        options = ServeOptions(
            monitor_tokens=monitor_tokens(connect.variable("MQLITE_MONITOR_TOKENS"), auth),
            metrics=metrics_setting(metrics, auth),
            ui=switch("MQLITE_UI", default=True),
            cors=origin_setting(connect.variable("MQLITE_CORS"), auth=auth.tokens != "off"),
            allowed_hosts=host_names(allowed_hosts, connect.variable("MQLITE_ALLOWED_HOSTS")),
            insecure_allow_remote=bool(insecure_allow_remote),
            **settings.serving,
        )
        settings.log()
        with ExitStack() as stack:
            _stop_on_hang_up(stack)
            _keep_diagnostics(stack, diagnostic_log)
            mq = stack.enter_context(connect.embedded(**(connect.retention() | settings.options)))
            _run(mq, address, auth, options, settings.path)
        logging.getLogger("mqlite.broker").info("database closed")


def _run(mq: Embedded, address: str, auth: Auth, options: ServeOptions, configuration: str) -> None:
    from mqlite.broker.serve import serve as serve_broker

    status = mq.status()
    mode = "off" if auth.tokens == "off" else "bearer tokens"

    def ready(url: str) -> None:
        streams.note(f"mqlite {mqlite.__version__}, {status.backend} {status.location}")
        streams.note(f"auth: {mode}, CORS: {options['cors'] or 'off'}")
        for warning in status.warnings:
            streams.warn(warning)
        if options["ui"]:
            streams.note(f"console: {url}/ui/")
        _announce(url, auth, configuration)

    try:
        serve_broker(mq, address, tokens=auth.tokens, ready=ready, **options)
    except ImportError as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        raise CommandError(cannot_listen(address, error)) from None


def _announce(url: str, auth: Auth, configuration: str) -> None:
    """Say that connections are accepted, and what to type next where nobody has chosen a
    token yet. The token is printed here and nowhere else."""
    streams.note(f"ready: {url}")
    if auth.generated:
        streams.note(
            "\nIn another terminal:\n\n"
            f"  export MQLITE_ENDPOINT={url} MQLITE_TOKEN={auth.generated}\n"
            f"  {_program()} create-queue jobs && {_program()} send jobs hello\n"
            f"  {_program()} receive jobs\n"
        )
    if auth.generated and configuration:
        streams.note(
            "BlockQueue clients send no token, and are refused. To accept all local clients, "
            f"set http.tokens to off in {configuration}\n"
        )


def _program() -> str:
    """How to call this program from another shell."""
    path = os.path.abspath(sys.argv[0])
    if os.path.basename(path) == "__main__.py":
        return f"{shlex.quote(sys.executable)} -m mqlite"
    return "mqlite" if shutil.which("mqlite") == path else shlex.quote(path)


def listen_address(flag: str | None, setting: str | None) -> str:
    """The address by precedence; one that was given blank is an error, not the default."""
    for name, value in (("--addr", flag), ("MQLITE_ADDR", setting)):
        if value is not None:
            if not value.strip():
                raise CommandError(f"{name} is blank; give an address such as 127.0.0.1:6754")
            return value.strip()
    return DEFAULT_ADDR


def broker_auth(setting: str | None) -> Auth:
    """MQLITE_TOKENS: unset or blank makes up a token, `off` disables, else a comma list."""
    value = (setting or "").strip()
    if not value:
        if setting is not None:
            streams.warn("MQLITE_TOKENS is set, but empty: generating a token for this run")
        token = generate_token()
        return Auth([token], token)
    if value.lower() == "off":
        return Auth("off")
    tokens = _listed(value)
    if not tokens:
        raise CommandError("MQLITE_TOKENS holds no token; unset it to generate one, or use 'off'")
    if "off" in map(str.lower, tokens):
        raise CommandError("MQLITE_TOKENS is either 'off' or a list of tokens, not both")
    return Auth([bearer_token(token, "MQLITE_TOKENS") for token in tokens])


def monitor_tokens(setting: str | None, auth: Auth) -> list[str]:
    """MQLITE_MONITOR_TOKENS: a comma list; unset, blank or `off` is none."""
    if not _is_set(setting):
        return []
    tokens = _listed(setting or "")
    if not tokens:
        raise CommandError("MQLITE_MONITOR_TOKENS holds no token; unset it or set it to off")
    if auth.tokens == "off":
        raise CommandError("MQLITE_MONITOR_TOKENS needs authentication, but MQLITE_TOKENS is off")
    if not set(tokens).isdisjoint(auth.tokens):
        raise CommandError("MQLITE_MONITOR_TOKENS and MQLITE_TOKENS must not share a token")
    return [bearer_token(token, "MQLITE_MONITOR_TOKENS") for token in tokens]


def _listed(text: str) -> list[str]:
    """The tokens of a comma list."""
    return [token for token in map(unwrapped, text.split(",")) if token]


def host_names(flag: str | None, setting: str | None) -> list[str]:
    """The names in a comma list, by precedence."""
    from mqlite.broker.crossorigin import host_name

    text = (setting if flag is None else flag) or ""
    return [host_name(piece) for piece in text.split(",") if piece.strip()]


def is_loopback(address: str) -> bool:
    """Whether only this machine can reach `address`; any name but localhost may be more."""
    host = address.rpartition(":")[0].removeprefix("[").removesuffix("]")
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _port(address: str) -> str:
    port = address.rpartition(":")[2]
    return port if port.isdigit() else DEFAULT_ADDR.removeprefix(":")


def metrics_setting(flag: bool | None, auth: Auth) -> MetricsSetting:
    """Whether to serve /metrics, by precedence. Without authentication the variable must allow it."""
    if flag is not False and (connect.variable("MQLITE_METRICS") or "").lower() == "anonymous":
        if auth.tokens != "off":
            raise CommandError(
                "MQLITE_METRICS is anonymous, but MQLITE_TOKENS is not off; set it to true, and"
                " scrape with a monitor token"
            )
        return "anonymous"
    on = switch("MQLITE_METRICS", default=False) if flag is None else flag
    if on and auth.tokens == "off":
        name = "MQLITE_METRICS" if flag is None else "--metrics"
        raise CommandError(
            f"{name} needs authentication, but MQLITE_TOKENS is off; to serve metrics to every"
            " caller, set MQLITE_METRICS to anonymous"
        )
    return on


def switch(name: str, *, default: bool) -> bool:
    """What a variable that is on or off says; unset or blank, the default."""
    value = connect.variable(name)
    if not value:
        return default
    if value.lower() not in (*_ON, *_OFF):
        raise CommandError(f"{name} must be on, true, 1, off, false or 0, got {value!r}")
    return value.lower() in _ON


def _stop_on_hang_up(stack: ExitStack) -> None:
    """Until the stack unwinds the end of its terminal stops the broker as SIGTERM does, unless
    `nohup` has said otherwise."""
    number = getattr(signal, "SIGHUP", None)  # not on Windows
    if number is not None and signal.getsignal(number) == signal.SIG_DFL:
        signal.signal(number, lambda *_: signal.raise_signal(signal.SIGTERM))
        stack.callback(signal.signal, number, signal.SIG_DFL)


def _keep_diagnostics(stack: ExitStack, flag: str | None) -> None:
    """The diagnostic log by precedence, until the stack unwinds; one that was given blank is
    none."""
    path = connect.variable("MQLITE_DIAGNOSTIC_LOG") if flag is None else flag
    if not _is_set(path):
        return
    from mqlite.diagnostics import diagnostic_log

    logger = logging.getLogger("mqlite")
    kept = diagnostic_log(
        os.path.expanduser((path or "").strip()), logger, database=connect.database()
    )
    try:
        stack.enter_context(kept)
    except InvalidArgument as problem:
        name = "MQLITE_DIAGNOSTIC_LOG" if flag is None else "--diagnostic-log"
        raise CommandError(f"{name}: {problem}") from None


def _is_set(value: str | None) -> bool:
    return (value or "").strip().lower() not in ("", "off")


def cannot_listen(address: str, problem: OSError) -> str:
    if problem.errno == errno.EADDRINUSE:
        return f"{address} is in use; is another broker running? Choose another with --addr"
    return problem.strerror or str(problem)
