"""Parses and validates the configuration file. The file has the keys, defaults and rules of
BlockQueue, a Go queue server that mqlite can replace, plus the key `http.tokens`.

Each value is parsed from the string in the file, ignoring YAML's implicit types: a password may
look like a number, and `off` may be a word rather than a boolean.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple, get_type_hints

import msgspec
from msgspec.structs import replace

from mqlite.cli.files import read_file
from mqlite.cli.streams import CommandError
from mqlite.durations import parse_duration
from mqlite.runtime.links import install_hint
from mqlite.runtime.text_input import decode_text, strip_quotes_and_whitespace
from mqlite.types.integers import MAX_INT64

if TYPE_CHECKING:
    from yaml import Node


class Rule(NamedTuple):
    """The values that a key accepts. `description` describes them for error messages. `read` parses a
    value, and raises ValueError or KeyError if it is invalid."""

    description: str
    parse: Callable[[str], Any]


def _integer(minimum: int, maximum: int = MAX_INT64) -> Rule:
    def read(text: str) -> int:
        number = int(text)
        if not minimum <= number <= maximum:
            raise ValueError(text)
        return number

    bounds = f"of {minimum} or more" if maximum == MAX_INT64 else f"from {minimum} to {maximum}"
    return Rule(f"a whole number {bounds}", read)


def _duration(minimum: str) -> Rule:
    """Returns a rule for a duration with a minimum. The parsed value is in seconds."""

    def read(text: str) -> float:
        duration_ms = parse_duration(text)
        if not parse_duration(minimum) <= duration_ms <= _MAX_DURATION_MS:
            raise ValueError(text)
        return float(duration_ms / 1000)

    return Rule(f"a duration of {minimum} or more, such as 90s or 1h30m", read)


def _one_of(*words: str) -> Rule:
    known = {word: word for word in words}
    return Rule(f"{', '.join(words[:-1])} or {words[-1]}", lambda text: known[text.strip().lower()])


_MAX_DURATION_MS: Final = MAX_INT64 // 1_000_000  # Go stores a duration as 64-bit nanoseconds.
_BOOLEAN_WORDS: Final = dict.fromkeys(("true", "yes", "on"), True) | dict.fromkeys(
    ("false", "no", "off"), False
)
_RULE_BY_TYPE: Final = {
    str: Rule("text", str),
    bool: Rule("true or false", lambda text: _BOOLEAN_WORDS[text.strip().lower()]),
}
_METRICS_RULE: Final = Rule(
    "true, false or anonymous",
    lambda text: {**_BOOLEAN_WORDS, "anonymous": "anonymous"}[text.strip().lower()],
)


def _tokens(text: str) -> str:
    """Parses `http.tokens`. It rejects boolean words other than `off`, because a value such as
    `true` would otherwise become a token that anyone can guess."""
    word = strip_quotes_and_whitespace(text).lower()
    if word not in _BOOLEAN_WORDS:
        return text
    if word != "off":
        raise ValueError(text)
    return "off"


# Each of these types carries the `Rule` that parses its values. `Timeout` and `Period` are in
# seconds; a file may set only `Timeout` to 0.
NonNegative = Annotated[int, _integer(0)]
Size = Annotated[int, _integer(-MAX_INT64)]
Port = Annotated[int, _integer(1, 65535)]
Timeout = Annotated[float, _duration("0s")]
Period = Annotated[float, _duration("1ms")]
Durability = Annotated[str, _one_of("strict", "balanced")]


class Section(msgspec.Struct, frozen=True):
    """A section of the file. Its repr shows no values, because some are secrets."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}(...)"


class HttpSection(Section, frozen=True):
    host: str = "127.0.0.1"
    port: Port = 8080
    shutdown: Timeout = 30
    read_header_timeout: Timeout = 5
    idle_timeout: Timeout = 120
    write_timeout: Annotated[float, _duration("65s")] = 65
    driver: Annotated[str, _one_of("sqlite", "pgsql", "postgres", "postgresql", "turso")] = "sqlite"
    tokens: Annotated[str, Rule("text: comma-separated tokens, or off", _tokens)] = ""


class LoggingSection(Section, frozen=True):
    level: Annotated[str, _one_of("debug", "info", "warn", "warning", "error")] = "info"
    type: Annotated[str, _one_of("text", "json")] = "text"
    stderr: bool = False


class SqliteSection(Section, frozen=True):
    db_name: str = ""
    busy_timeout: NonNegative = 5000
    max_open_conns: NonNegative = 10
    max_idle_conns: NonNegative = 10
    cache_size: Size = -64_000
    mmap_size: NonNegative = 256 * 1024 * 1024
    checkpoint_interval: Annotated[float, _duration("30s")] = 30
    durability: Durability = "strict"


class TursoSection(Section, frozen=True):
    url: str = ""


class PgsqlSection(Section, frozen=True):
    host: str = ""
    username: str = ""
    name: str = ""
    password: str = ""
    timezone: str = ""
    port: Annotated[int, _integer(0, 65535)] = 0
    max_open_conns: NonNegative = 25
    max_idle_conns: NonNegative = 10
    ssl_mode: Annotated[
        str, _one_of("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
    ] = "require"
    durability: Durability = "strict"


class WriterSection(Section, frozen=True):
    batch_size: NonNegative = 100
    flush_interval: Period = 0.05
    max_pending_messages: NonNegative = 100_000
    max_pending_bytes: NonNegative = 256 * 1024 * 1024


class MaintenanceSection(Section, frozen=True):
    """Retention periods in seconds. `dead_letter_retention` defaults to 0, which keeps dead letters
    forever."""

    processed_retention: Period = 7 * 24 * 3600
    schedule_run_retention: Period = 30 * 24 * 3600
    dead_letter_retention: Period = 0


class MetricSection(Section, frozen=True):
    enable: Annotated[bool | str, _METRICS_RULE] = False


class Configuration(Section, frozen=True):
    """The contents of a configuration file. `given` lists the keys that the file sets, as
    `section.key`."""

    http: HttpSection = HttpSection()
    logging: LoggingSection = LoggingSection()
    sqlite: SqliteSection = SqliteSection()
    turso: TursoSection = TursoSection()
    pgsql: PgsqlSection = PgsqlSection()
    writer: WriterSection = WriterSection()
    maintenance: MaintenanceSection = MaintenanceSection()
    metric: MetricSection = MetricSection()
    given: tuple[str, ...] = ()

    @property
    def database_section_name(self) -> str:
        """The name of the section that `http.driver` selects. All three spellings of the PostgreSQL
        driver select `pgsql`."""
        return self.http.driver if self.http.driver in _DATABASE_SECTIONS else "pgsql"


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

_DATABASE_SECTIONS: Final = ("sqlite", "turso", "pgsql")
_SECRET_KEYS: Final = ("http.tokens", "pgsql.password", "turso.url")
"""The keys whose values are or contain secrets."""
_REFERENCE: Final = re.compile(r"\$\{([A-Za-z_][A-Za-z0-9_]*)(?:(:?)([-?])([^{}]*))?\}")
"""Matches a reference to an environment variable: `${NAME}`, `${NAME-default}` or `${NAME?}`, the
last two also with a colon after the name. The groups are (1) the name, (2) the colon, (3) the
operator `-` or `?`, and (4) the word after the operator."""
_BARE_REFERENCE: Final = re.compile(r"\$([A-Z_][A-Z0-9_]*)")
"""Matches `$NAME`, without braces."""
_UNSUPPORTED_REFERENCE: Final = (
    r"\$\{.*\}|^\$\{|^(?:\$[A-Z_][A-Z0-9_]*|\$\(\w+\)|\{\{.*\}\}|%[A-Z_][A-Z0-9_]*%)$"
)
"""Matches what looks like a reference to a variable, but is not expanded here: a leftover `${...}`,
a leading `${`, or a whole value of the form `$NAME`, `$(NAME)`, `{{NAME}}` or `%NAME%`."""
MAX_FILE_BYTES: Final = 256 * 1024
_YAML_TAG_PREFIX: Final = "tag:yaml.org,2002:"


def read_configuration(path: str) -> Configuration:
    """Reads a configuration file. Raises CommandError, which names the line, the key and the
    accepted values."""
    return _ConfigurationFile(path).read()


class _ConfigurationFile(NamedTuple):
    path: str

    def read(self) -> Configuration:
        sections = dict(self._pairs(self._parse_yaml(), "the file", SECTIONS))
        pairs_by_section = {
            name: [*self._pairs(node, name, rules_by_key(SECTIONS[name]))]
            for name, node in sections.items()
        }
        # Parse `http` first, because `http.driver` selects the database section.
        config = self._with_section(Configuration(), "http", pairs_by_section.get("http", []))
        for name, pairs in pairs_by_section.items():
            # For an unused database, only record which keys were given; do not parse the values.
            if name in _DATABASE_SECTIONS and name != config.database_section_name:
                config = replace(
                    config, given=(*config.given, *(f"{name}.{key}" for key, _ in pairs))
                )
            elif name != "http":
                config = self._with_section(config, name, pairs)
        return config

    def _with_section(
        self, config: Configuration, name: str, pairs: list[tuple[str, Node]]
    ) -> Configuration:
        """Parses one section, and returns a copy of the configuration that includes it."""
        rule_by_key, values = rules_by_key(SECTIONS[name]), {}
        for key, node in pairs:
            text = self._expanded_text(node, f"{name}.{key}", rule_by_key[key])
            if text:  # An empty value, as from an unset variable, counts as omitted.
                values[key] = self._parse_value(node, text, f"{name}.{key}", rule_by_key[key])
        given = (*config.given, *(f"{name}.{key}" for key in values))
        return replace(config, **{name: SECTIONS[name](**values)}, given=given)

    def _parse_yaml(self) -> Node:
        """Parses the file into YAML nodes, which keep each value's text and line number."""
        try:
            import yaml
        except ImportError:
            raise CommandError(
                f"--config needs the broker extra: {install_hint('broker')}"
            ) from None
        try:
            text = decode_text(read_file(self.path, MAX_FILE_BYTES))
        except ValueError as error:
            raise CommandError(f"{self.path}: {error}") from None
        try:
            root = yaml.compose(text, yaml.SafeLoader)
        except (yaml.YAMLError, RecursionError) as error:
            # Do not include the parser's message, which may quote a secret.
            mark = getattr(error, "problem_mark", None)
            line = f", line {mark.line + 1}" if mark else ""
            raise CommandError(
                f"{self.path}{line}: this is not YAML; indent with spaces, and quote text with "
                "special characters"
            ) from None
        if root is None:
            raise CommandError(f"{self.path} is empty; it needs at least sqlite.db_name")
        return root

    def _pairs(
        self, node: Node, mapping_name: str, known_keys: Collection[str]
    ) -> Iterator[tuple[str, Node]]:
        """Yields the keys and values of a mapping, and skips null values. Raises CommandError for
        an unknown or duplicate key."""
        if node.tag == f"{_YAML_TAG_PREFIX}null":
            return
        if node.tag != f"{_YAML_TAG_PREFIX}map":
            raise self._error_at(node, f"{mapping_name} must have keys: {', '.join(known_keys)}")
        seen = []
        for key, value in node.value:
            if key.value not in tuple(known_keys):
                shown = repr(key.value) if isinstance(key.value, str) else "of this kind"
                raise self._error_at(
                    key, f"{mapping_name} has no key {shown}; its keys are {', '.join(known_keys)}"
                )
            if key.value in seen:
                raise self._error_at(key, f"{mapping_name} has the key {key.value!r} twice")
            seen.append(key.value)
            if value.tag != f"{_YAML_TAG_PREFIX}null":
                yield key.value, value

    def _expanded_text(self, node: Node, key: str, rule: Rule) -> str:
        """Returns the text of a scalar, with its environment variables expanded."""
        if not isinstance(node.value, str) or not node.tag.startswith(_YAML_TAG_PREFIX):
            raise self._error_at(node, f"{key} must be {rule.description}")
        if re.search("[\0\ud800-\udfff]", node.value):
            raise self._error_at(node, f"{key} must be valid Unicode text without NUL")
        text = node.value
        if bare_reference := _BARE_REFERENCE.fullmatch(text.strip()):
            # A value that is only `$NAME` counts as the required variable `${NAME?}`.
            text = f"${{{bare_reference[1]}?}}"
        # An unsupported reference such as `%NAME%` would be used literally as the secret, so reject
        # it. To find one, first replace each supported reference with its default, or remove it.
        # The variables' values are not checked, so that a variable can hold any password.
        without_variables = _REFERENCE.sub(
            lambda reference_match: reference_match[4] if reference_match[3] == "-" else "", text
        )
        if key in _SECRET_KEYS and re.search(_UNSUPPORTED_REFERENCE, without_variables):
            raise self._error_at(
                node,
                f"{key} has a variable that cannot be expanded; write ${{NAME}},"
                " ${NAME:-default} or ${NAME:?}",
            )
        return _REFERENCE.sub(
            lambda reference_match: self._expand_reference(node, key, reference_match), text
        )

    def _expand_reference(self, node: Node, key: str, reference: re.Match[str]) -> str:
        """Expands a variable as a shell does: `-` gives a default, and `?` makes it required. After
        a colon, an empty variable counts as unset."""
        name, colon, operator, word = reference.groups()
        value = os.environ.get(name)
        if value or (value is not None and not colon):
            return value.rstrip("\r\n")  # An env file from Windows leaves a line ending.
        if operator == "?":
            # A reference that is not in the file was made from a bare `$NAME`. Do not print that
            # name, because it may really be a password that starts with $.
            variable_label = name if reference[0] in node.value else "that it names"
            raise self._error_at(
                node, f"{key} needs the environment variable {variable_label}, which is not set"
            )
        return word or ""

    def _parse_value(self, node: Node, text: str, key: str, rule: Rule) -> Any:
        try:
            return rule.parse(text)
        except (ValueError, KeyError):
            # Quote the unexpanded text, because the variable may hold a secret.
            raise self._error_at(
                node, f"{key} must be {rule.description}, got {node.value!r}"
            ) from None

    def _error_at(self, node: Node, message: str) -> CommandError:
        return CommandError(f"{self.path}, line {node.start_mark.line + 1}: {message}")
