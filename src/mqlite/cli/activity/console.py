"""`mqlite console`: the web console for a database that an application may have open."""

from __future__ import annotations

import errno
import sys
import webbrowser
from functools import partial

from mqlite.cli import streams
from mqlite.cli.command import command, with_location_options
from mqlite.cli.connect import open_existing_database, printing_changes
from mqlite.cli.environment import read_env_var
from mqlite.cli.parsing.parameters import flag, option, positional
from mqlite.cli.serve import is_loopback, listen_error_message
from mqlite.cli.streams import CommandError
from mqlite.runtime.threads import new_daemon_thread
from mqlite.types.keys import generate_token

DEFAULT_ADDR = "127.0.0.1:6755"


@command(
    "console",
    help="Serve the web console for a database (default: MQLITE_DB) to this machine only, with a"
    " new token. Workers and applications keep running.",
)
@with_location_options
@positional("database", "[<database>]", required=False)
@option(
    "--addr", help=f"loopback address (default {DEFAULT_ADDR}, or a free port if that is in use)"
)
@flag("--no-browser", help="do not open a browser")
@flag("--read-only", help="refuse every change")
def console(
    database: str | None, addr: str | None, no_browser: bool | None, read_only: bool | None
) -> None:
    if addr is not None and not is_loopback(addr):
        raise CommandError(
            f"--addr must be a loopback address such as {DEFAULT_ADDR}, got {addr!r};"
            " 'mqlite serve' serves other machines"
        )
    has_database = database or read_env_var("MQLITE_DB")
    if not has_database and read_env_var("MQLITE_ENDPOINT"):
        raise CommandError(
            "the broker of MQLITE_ENDPOINT serves its console at /ui/; to open a database instead,"
            " name it"
        )
    from mqlite.broker.serve import serve
    from mqlite.embedded.operator_log import acting_as, current_operator

    token = generate_token()
    with open_existing_database(database) as mq, printing_changes(), acting_as(current_operator()):

        def ready(url: str) -> None:
            streams.print_note(f"console for {mq.opened.location}; Ctrl-C stops it")
            streams.print_note(f"console: {url}/ui/\ntoken:   {token}")
            if streams.is_terminal(sys.stderr) and not no_browser:
                # The URL omits the token, because other users can read a browser's command line.
                new_daemon_thread(partial(webbrowser.open, f"{url}/ui/"), "mqlite-browser").start()

        # Without `--addr`, fall back to a free port (0) if the default one is in use.
        for address in [addr] if addr else [DEFAULT_ADDR, "127.0.0.1:0"]:
            try:
                return serve(mq, address, tokens=[token], ready=ready, read_only=bool(read_only))
            except OSError as error:
                can_fall_back = not addr and error.errno == errno.EADDRINUSE
                if not can_fall_back:
                    raise CommandError(listen_error_message(address, error)) from None
