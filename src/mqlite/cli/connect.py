"""Chooses a command's database or broker and its token from the flags and the environment, and
connects to it."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeVar, Unpack

import mqlite
from mqlite.cli import streams
from mqlite.cli.output import Output
from mqlite.cli.streams import CommandError
from mqlite.durations import parse_duration
from mqlite.errors import Unavailable
from mqlite.queue import MQ
from mqlite.requests.checks import validate_bearer_token
from mqlite.runtime.text_input import strip_quotes_and_whitespace
from mqlite.transport.endpoint import holds_token, is_same_endpoint, without_credentials
from mqlite.types.jobs import DEFAULT_MAX_RESULT_BYTES
from mqlite.types.limits import DEFAULT_MAX_MESSAGE_BYTES

if TYPE_CHECKING:
    from mqlite.embedded import AsyncEmbedded, Embedded
    from mqlite.embedded.core import OpenOptions

T = TypeVar("T")
U = TypeVar("U")

IfMissing = Literal["create", "empty", "refuse"]
"""What a command does if its database file is missing. "empty" uses an empty in-memory database
and prints a warning."""


class BrokerAddress(NamedTuple):
    """A broker's endpoint and token. An empty `endpoint` means that the command opens the database
    itself."""

    endpoint: str
    token: str

    def __repr__(self) -> str:
        return f"Address({without_credentials(self.endpoint)!r})"


class CommandContext(NamedTuple):
    """The context of a running command. `broker_address` is its broker; if the endpoint is empty, the
    command opens the database itself. `out` prints the command's result."""

    broker_address: BrokerAddress
    out: Output
    if_missing: IfMissing = "create"

    @contextmanager
    def connect(self) -> Iterator[MQ]:
        """Opens a handle on the broker or the database, for the duration of a `with` block."""
        opened = (
            closing(self.open_client())
            if self.broker_address.endpoint
            else embedded_handle(self._database())
        )
        with opened as mq:
            yield mq

    def _database(self) -> str:
        """Returns the path or URL to open, and applies `if_missing` if the file does not exist."""
        if self.if_missing == "create" or not (problem := _missing_file_error(database_from_env())):
            return database_from_env()
        if self.if_missing == "refuse":
            raise CommandError(problem)
        streams.warn(problem)
        return ":memory:"

    def connect_existing(self) -> AbstractContextManager[MQ]:
        """Like `connect`, for a command that inspects a running application: a missing database
        file is an error."""
        return self.connect() if self.broker_address.endpoint else open_existing_database()

    def connect_stateless(self) -> AbstractContextManager[MQ]:
        """Connects to the broker, or else opens an in-memory database. This is for commands that
        need no stored data."""
        return self.connect() if self.broker_address.endpoint else mqlite.open(":memory:")

    async def connect_async(self) -> AsyncEmbedded | mqlite.AsyncClient:
        """Opens an async handle on the broker or the database. The calling code must close it."""
        if not self.broker_address.endpoint:
            from mqlite.embedded import AsyncEmbedded

            return AsyncEmbedded(open_embedded(self._database()).opened)
        return await mqlite.connect_async(
            self.broker_address.endpoint, token=self.broker_address.token
        )

    def open_client(self) -> mqlite.Client:
        """Returns a client of the broker that `broker_address` names."""
        return mqlite.Client(self.broker_address.endpoint, token=self.broker_address.token)


def choose_broker_address(endpoint: str | None, token: str | None) -> BrokerAddress:
    """Chooses a command's broker and token from its flags (None if not given) and the environment.

    MQLITE_TOKEN belongs to MQLITE_ENDPOINT, so it is not sent to a different broker that
    `--endpoint` names.
    """
    from_environment = os.environ.get("MQLITE_ENDPOINT", "")
    chosen_endpoint = from_environment if endpoint is None else endpoint
    if not chosen_endpoint:
        return BrokerAddress("", "")
    if token is not None:
        return BrokerAddress(
            # An empty `--token` means no token at all, so also drop one that is in the URL.
            chosen_endpoint if token else without_credentials(chosen_endpoint),
            validate_optional_token(token, "--token"),
        )
    environment_token = read_env_var("MQLITE_TOKEN") or ""
    if (
        environment_token
        and endpoint is not None
        and not is_same_endpoint(endpoint, from_environment)
    ):
        if not holds_token(endpoint):
            streams.warn(
                "MQLITE_TOKEN is not sent to this endpoint, which is not the one MQLITE_ENDPOINT"
                " names; pass --token to authenticate here"
            )
        environment_token = ""
    return BrokerAddress(
        chosen_endpoint, validate_optional_token(environment_token, "MQLITE_TOKEN")
    )


def validate_optional_token(token: str, name: str) -> str:
    """Validates a token, which may be empty. Raises InvalidArgument with `name` as the token's
    source."""
    return validate_bearer_token(token, name) if token else ""


# -- the environment ------------------------------------------------------------------------

DEFAULT_DATABASE: Final = "file:./mq.db"
SYNC_LEVELS: Final = ("NORMAL", "FULL", "OFF", "EXTRA")
DEFAULT_DLQ_AGE: Final = "14d"
DEFAULT_DLQ_COUNT: Final = 1_000_000
_FILE_ERROR_REASONS: Final = (
    "database_locked",
    "database_gone",
    "disk_full",
    "read_only",
    "storage",
)
"""The values of `Unavailable.reason` that concern the database file."""


def read_env_var(name: str) -> str | None:
    """Returns an environment variable without the whitespace and quotes that env files leave around
    it."""
    value = os.environ.get(name)
    return value and strip_quotes_and_whitespace(value)


@contextmanager
def override_env_vars(variables: Mapping[str, str | None]) -> Iterator[None]:
    """Set these environment variables until the block ends. None removes one."""

    def apply(values: Mapping[str, str | None]) -> None:
        for name, value in values.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value

    previous_values = {name: os.environ.get(name) for name in variables}
    try:
        apply(variables)
        yield
    finally:
        apply(previous_values)


def open_embedded(name: str | None = None, /, **options: Unpack[OpenOptions]) -> Embedded:
    """Opens a database in this process, by default that of MQLITE_DB, with the settings from the
    environment."""
    defaults: OpenOptions = {
        "synchronous": sync_level_from_env(),
        "max_message_bytes": max_message_bytes_from_env(),
    }
    defaults["max_result_bytes"] = _variable_or_default(
        "MQLITE_MAX_RESULT_BYTES", DEFAULT_MAX_RESULT_BYTES, _positive
    )
    return mqlite.open(name or database_from_env(), **(defaults | options))


@contextmanager
def embedded_handle(
    name: str | None = None, /, **options: Unpack[OpenOptions]
) -> Iterator[Embedded]:
    """Like `open_embedded`, as a context manager. Errors that concern the database file are
    reported with its location."""
    with closing(open_embedded(name, **options)) as mq:
        # Closing the database must not end this process's leases, because a later command settles
        # the messages that this command has received.
        mq.core.store.keeps_leases_on_close = True
        try:
            yield mq
        except Unavailable as error:
            if error.reason not in _FILE_ERROR_REASONS:
                raise
            raise CommandError(f"{mq.opened.location}: {error}") from None


def open_existing_database(name: str | None = None) -> AbstractContextManager[Embedded]:
    """Like `embedded_handle`, for a database that a running application uses. A missing file is an error,
    because creating an empty one would hide a wrong path."""
    name = name or database_from_env()
    if problem := _missing_file_error(name):
        raise CommandError(problem)
    # With `visit`, this process runs no maintenance on libSQL, so a read-only token suffices.
    return embedded_handle(name, visit=True)


def _missing_file_error(name: str) -> str:
    """Returns an error message if the database is a file that does not exist, and otherwise an
    empty string."""
    from mqlite.stores.urls import is_server_url

    if is_server_url(name):
        return ""
    from mqlite.stores.sqlite.location import parse_location

    path = parse_location(name).path
    if path is None or os.path.exists(path):
        return ""
    return f"there is no database at {path}; --app, --db or MQLITE_DB names it"


def database_from_env() -> str:
    """Returns the database's path or URL, from MQLITE_DB or else the default."""
    return os.environ.get("MQLITE_DB") or DEFAULT_DATABASE


def sync_level_from_env() -> str:
    """Returns the value of MQLITE_SYNC. Raises CommandError for an unknown value, because a typo
    must not silently lower the durability."""
    value = read_env_var("MQLITE_SYNC") or ""
    level = value.upper() or "NORMAL"
    if level not in SYNC_LEVELS:
        raise CommandError(f"MQLITE_SYNC must be NORMAL, FULL, OFF or EXTRA, got {value!r}")
    return level


def max_message_bytes_from_env() -> int:
    return _variable_or_default("MQLITE_MAX_MESSAGE_BYTES", DEFAULT_MAX_MESSAGE_BYTES, _positive)


def dlq_limits_from_env() -> OpenOptions:
    """Returns a broker's limits on dead letters, from the MQLITE_DLQ_* variables. Zero or a
    negative value means no limit."""
    if (read_env_var("MQLITE_DLQ_RETENTION") or "").lower() == "off":
        return {}
    return {
        "dlq_max_age": _variable_or_default("MQLITE_DLQ_MAX_AGE", DEFAULT_DLQ_AGE, _optional_age),
        "dlq_max_count": _variable_or_default(
            "MQLITE_DLQ_MAX_COUNT", DEFAULT_DLQ_COUNT, _optional_limit
        ),
        "dlq_max_bytes": _variable_or_default("MQLITE_DLQ_MAX_BYTES", None, _optional_limit),
    }


def _variable_or_default(name: str, default: T, read: Callable[[str], U]) -> T | U:
    """Parses an environment variable with `read`. For an invalid value it warns and returns the
    default, as existing deployments expect."""
    value = read_env_var(name)
    if not value:
        return default
    try:
        return read(value)
    except ValueError as error:
        streams.warn(f"{name} is ignored: {error}; using {default or 'no bound'}")
        return default


def _positive(value: str) -> int:
    number = _integer(value)
    if number <= 0:
        raise ValueError(f"it must be positive, got {value!r}")
    return number


def _optional_limit(value: str) -> int | None:
    number = _integer(value)
    return number if number > 0 else None


def _integer(value: str) -> int:
    try:
        return int(value)
    except ValueError:
        raise ValueError(f"it must be a whole number, got {value!r}") from None


def _optional_age(value: str) -> str | None:
    return value if parse_duration(value) > 0 else None
