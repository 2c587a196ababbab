"""The sections and keys of the configuration file, with their defaults and accepted values.

The format is that of BlockQueue, a Go queue server that mqlite can replace, plus `http.tokens`.
Each section is a struct. A key's `Annotated` type carries the `Rule` that parses its value.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any, Final, NamedTuple, get_type_hints

import msgspec

from mqlite.durations import parse_duration
from mqlite.runtime.text_input import strip_quotes_and_whitespace
from mqlite.types.integers import MAX_INT64

DATABASE_SECTIONS: Final = ("sqlite", "turso", "pgsql")
_MAX_DURATION_MS: Final = MAX_INT64 // 1_000_000  # Go stores a duration as 64-bit nanoseconds.
_BOOLEAN_WORDS: Final = dict.fromkeys(("true", "yes", "on"), True) | dict.fromkeys(
    ("false", "no", "off"), False
)


class Rule(NamedTuple):
    """The values that a key accepts."""

    description: str
    """Describes them for error messages, as in "true or false"."""
    parse: Callable[[str], Any]
    """Converts the text from the file. Raises ValueError or KeyError if it is invalid."""


def _integer_rule(minimum: int, maximum: int = MAX_INT64) -> Rule:
    def parse(text: str) -> int:
        number = int(text)
        if not minimum <= number <= maximum:
            raise ValueError(text)
        return number

    bounds = f"of {minimum} or more" if maximum == MAX_INT64 else f"from {minimum} to {maximum}"
    return Rule(f"a whole number {bounds}", parse)


def _duration_rule(minimum: str) -> Rule:
    """Returns a rule for a duration with a minimum. The parsed value is in seconds."""

    def parse(text: str) -> float:
        duration_ms = parse_duration(text)
        if not parse_duration(minimum) <= duration_ms <= _MAX_DURATION_MS:
            raise ValueError(text)
        return float(duration_ms) / 1000

    return Rule(f"a duration of {minimum} or more, such as 90s or 1h30m", parse)


def _choice_rule(*words: str) -> Rule:
    known = {word: word for word in words}
    return Rule(f"{', '.join(words[:-1])} or {words[-1]}", lambda text: known[text.strip().lower()])


_RULE_BY_TYPE: Final = {
    str: Rule("text", str),
    bool: Rule("true or false", lambda text: _BOOLEAN_WORDS[text.strip().lower()]),
}
_METRICS_RULE: Final = Rule(
    "true, false or anonymous",
    lambda text: {**_BOOLEAN_WORDS, "anonymous": "anonymous"}[text.strip().lower()],
)


def _parse_tokens(text: str) -> str:
    """Parses `http.tokens`. It rejects boolean words other than `off`, because a value such as
    `true` would otherwise become a token that anyone can guess."""
    word = strip_quotes_and_whitespace(text).lower()
    if word not in _BOOLEAN_WORDS:
        return text
    if word != "off":
        raise ValueError(text)
    return "off"


NonNegative = Annotated[int, _integer_rule(0)]
SignedInteger = Annotated[int, _integer_rule(-MAX_INT64)]
Port = Annotated[int, _integer_rule(1, 65535)]
NonNegativeSeconds = Annotated[float, _duration_rule("0s")]
PositiveSeconds = Annotated[float, _duration_rule("1ms")]
Durability = Annotated[str, _choice_rule("strict", "balanced")]


class Section(msgspec.Struct, frozen=True):
    """A section of the file. Its repr shows no values, because some are secrets."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}(...)"


class HttpSection(Section, frozen=True):
    host: str = "127.0.0.1"
    port: Port = 8080
    shutdown: NonNegativeSeconds = 30
    read_header_timeout: NonNegativeSeconds = 5
    idle_timeout: NonNegativeSeconds = 120
    write_timeout: Annotated[float, _duration_rule("65s")] = 65
    driver: Annotated[str, _choice_rule("sqlite", "pgsql", "postgres", "postgresql", "turso")] = (
        "sqlite"
    )
    tokens: Annotated[str, Rule("text: comma-separated tokens, or off", _parse_tokens)] = ""


class LoggingSection(Section, frozen=True):
    level: Annotated[str, _choice_rule("debug", "info", "warn", "warning", "error")] = "info"
    type: Annotated[str, _choice_rule("text", "json")] = "text"
    stderr: bool = False


class SqliteSection(Section, frozen=True):
    db_name: str = ""
    busy_timeout: NonNegative = 5000
    max_open_conns: NonNegative = 10
    max_idle_conns: NonNegative = 10
    cache_size: SignedInteger = -64_000
    mmap_size: NonNegative = 256 * 1024 * 1024
    checkpoint_interval: Annotated[float, _duration_rule("30s")] = 30
    durability: Durability = "strict"


class TursoSection(Section, frozen=True):
    url: str = ""


class PgsqlSection(Section, frozen=True):
    host: str = ""
    username: str = ""
    name: str = ""
    password: str = ""
    timezone: str = ""
    port: Annotated[int, _integer_rule(0, 65535)] = 0
    max_open_conns: NonNegative = 25
    max_idle_conns: NonNegative = 10
    ssl_mode: Annotated[
        str, _choice_rule("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
    ] = "require"
    durability: Durability = "strict"


class WriterSection(Section, frozen=True):
    batch_size: NonNegative = 100
    flush_interval: PositiveSeconds = 0.05
    max_pending_messages: NonNegative = 100_000
    max_pending_bytes: NonNegative = 256 * 1024 * 1024


class MaintenanceSection(Section, frozen=True):
    """How long to keep old data, in seconds. `dead_letter_retention` defaults to 0, which keeps
    dead letters forever."""

    processed_retention: PositiveSeconds = 7 * 24 * 3600
    schedule_run_retention: PositiveSeconds = 30 * 24 * 3600
    dead_letter_retention: PositiveSeconds = 0


class MetricSection(Section, frozen=True):
    enable: Annotated[bool | str, _METRICS_RULE] = False


class Configuration(Section, frozen=True):
    """The contents of a configuration file."""

    http: HttpSection = HttpSection()
    logging: LoggingSection = LoggingSection()
    sqlite: SqliteSection = SqliteSection()
    turso: TursoSection = TursoSection()
    pgsql: PgsqlSection = PgsqlSection()
    writer: WriterSection = WriterSection()
    maintenance: MaintenanceSection = MaintenanceSection()
    metric: MetricSection = MetricSection()
    given: tuple[str, ...] = ()
    """The keys that the file sets, as `section.key`."""

    @property
    def database_section_name(self) -> str:
        """The name of the section that `http.driver` selects. All three spellings of the PostgreSQL
        driver select `pgsql`."""
        return self.http.driver if self.http.driver in DATABASE_SECTIONS else "pgsql"


def rules_by_key(section: type[Section]) -> dict[str, Rule]:
    """Returns the rule for each key of a section."""
    hints = get_type_hints(section, include_extras=True)
    return {
        # A key whose type is not a plain `str` or `bool` has its rule in its `Annotated` type.
        key: _RULE_BY_TYPE.get(hint) or hint.__metadata__[0]
        for key, hint in hints.items()
        if key in section.__struct_fields__
    }


SECTIONS: Final[Mapping[str, type[Section]]] = {
    name: type(section)
    for name, section in msgspec.structs.asdict(Configuration()).items()
    if isinstance(section, Section)
}
