"""`mqlite mcp`: a broker's operations as tools for an AI agent, over standard input and output."""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack

from mqlite import cli
from mqlite.cli.command import (
    app_client_options,
    command,
    has_location_option,
    with_location_options,
)
from mqlite.cli.connect import open_existing_database, validate_optional_token
from mqlite.cli.environment import read_env_var
from mqlite.cli.streams import CommandError
from mqlite.runtime.links import install_hint
from mqlite.types.keys import generate_token


def main() -> int:
    """The entry point of the `mqlite-mcp` program."""
    return cli.main(["mcp", *sys.argv[1:]])


@command(
    "mcp",
    help="Serve the broker of MQLITE_ENDPOINT to an MCP host on standard input and output. The"
    " host starts this program; calls follow the permissions of MQLITE_TOKEN. With --app or --db it"
    " serves that database, with all permissions.",
)
@with_location_options
def mcp() -> None:
    from mqlite.client.target import ClientConfig

    try:
        from mqlite.mcp.broker import BrokerClient, validate_endpoint_setting
        from mqlite.mcp.server import serve
    except ImportError as error:  # An SDK that is too old fails here too.
        raise CommandError(
            f"this command needs the mcp extra: {install_hint('mcp')} ({error})"
        ) from None

    with ExitStack() as stack:
        # `--app` or `--db` has selected a database, which no broker serves yet.
        if has_location_option() and not read_env_var("MQLITE_ENDPOINT"):
            endpoint, token = _start_local_broker(stack)
        else:
            endpoint = validate_endpoint_setting(read_env_var("MQLITE_ENDPOINT") or "")
            token = validate_optional_token(read_env_var("MQLITE_TOKEN") or "", "MQLITE_TOKEN")
        broker = BrokerClient(ClientConfig(endpoint, token, app_client_options()))
        # The thread that reads standard input cannot be interrupted, so let a signal end the
        # process.
        for signal_number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signal_number, signal.SIG_DFL)
        serve(broker)


def _start_local_broker(stack: ExitStack) -> tuple[str, str]:
    """Starts a broker on the loopback interface, because the tools use HTTP. Returns its URL and
    token."""
    mq = stack.enter_context(open_existing_database())
    token = generate_token()
    return stack.enter_context(mq.serving(tokens=[token])), token
