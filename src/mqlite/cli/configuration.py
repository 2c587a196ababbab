"""The configuration file: BlockQueue's keys with their defaults and rules, and one of our own,
`http.tokens`.

Every value is read from its text, whatever YAML would take that for: a password may look like a
number, and `off` is no boolean where a word is asked for.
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
from mqlite.runtime.text_input import decode_text, unwrapped
from mqlite.types.integers import MAX_INT64

if TYPE_CHECKING:
    from yaml import Node


class Rule(NamedTuple):
    """What a key takes. `read` makes a value of its text, and raises ValueError or KeyError for
    what is not accepted."""

    accepted: str
    read: Callable[[str], Any]


def _whole(least: int, most: int = MAX_INT64) -> Rule:
    def read(text: str) -> int:
        number = int(text)
        if not least <= number <= most:
            raise ValueError(text)
        return number

    bounds = f"of {least} or more" if most == MAX_INT64 else f"from {least} to {most}"
    return Rule(f"a whole number {bounds}", read)


def _duration(least: str) -> Rule:
    """In seconds."""

    def read(text: str) -> float:
        exact = parse_duration(text)
        if not parse_duration(least) <= exact <= _LONGEST_MS:
            raise ValueError(text)
        return float(exact / 1000)

    return Rule(f"a duration of {least} or more, such as 90s or 1h30m", read)


def _one_of(*words: str) -> Rule:
    known = {word: word for word in words}
    return Rule(f"{', '.join(words[:-1])} or {words[-1]}", lambda text: known[text.strip().lower()])


_LONGEST_MS: Final = MAX_INT64 // 1_000_000  # as Go holds a duration, in nanoseconds
_SWITCH: Final = dict.fromkeys(("true", "yes", "on"), True) | dict.fromkeys(
    ("false", "no", "off"), False
)
_BY_TYPE: Final = {
    str: Rule("text", str),
    bool: Rule("true or false", lambda text: _SWITCH[text.strip().lower()]),
}
_METRICS: Final = Rule(
    "true, false or anonymous",
    lambda text: {**_SWITCH, "anonymous": "anonymous"}[text.strip().lower()],
)


def _tokens(text: str) -> str:
    """A word by which other keys are switched would let in whoever guesses it."""
    word = unwrapped(text).lower()
    if word not in _SWITCH:
        return text
    if word != "off":
        raise ValueError(text)
    return "off"


NonNegative = Annotated[int, _whole(0)]
Size = Annotated[int, _whole(-MAX_INT64)]
Port = Annotated[int, _whole(1, 65535)]
Timeout = Annotated[float, _duration("0s")]
Period = Annotated[float, _duration("1ms")]
Durability = Annotated[str, _one_of("strict", "balanced")]


class Section(msgspec.Struct, frozen=True):
    """Keys that belong together. Some hold secrets: none is shown."""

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
    port: Annotated[int, _whole(0, 65535)] = 0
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
    """In seconds; dead letters are kept for good where 0 says nothing of them."""

    processed_retention: Period = 7 * 24 * 3600
    schedule_run_retention: Period = 30 * 24 * 3600
    dead_letter_retention: Period = 0


class MetricSection(Section, frozen=True):
    enable: Annotated[bool | str, _METRICS] = False


class Configuration(Section, frozen=True):
    """What a file says. `given` are the keys that stand in it, as `section.key`."""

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
    def database(self) -> str:
        """The section that `http.driver` selects."""
        return self.http.driver if self.http.driver in _DATABASES else "pgsql"


def rules(section: type[Section]) -> dict[str, Rule]:
    """What each key of a section takes."""
    hints = get_type_hints(section, include_extras=True)
    return {
        key: _BY_TYPE.get(hint) or hint.__metadata__[0]
        for key, hint in hints.items()
        if key in section.__struct_fields__
    }


SECTIONS: Final[Mapping[str, type[Section]]] = {
    name: type(section)
    for name, section in msgspec.structs.asdict(Configuration()).items()
    if isinstance(section, Section)
}

_DATABASES: Final = ("sqlite", "turso", "pgsql")
_CREDENTIALS: Final = ("http.tokens", "pgsql.password", "turso.url")
_REFERENCE: Final = re.compile(r"\$\{([A-Za-z_][A-Za-z0-9_]*)(?:(:?)([-?])([^{}]*))?\}")
_BARE_REFERENCE: Final = re.compile(r"\$([A-Z_][A-Z0-9_]*)")
_LEFT_OVER: Final = (
    r"\$\{.*\}|^\$\{|^(?:\$[A-Z_][A-Z0-9_]*|\$\(\w+\)|\{\{.*\}\}|%[A-Z_][A-Z0-9_]*%)$"
)
MAX_FILE_BYTES: Final = 256 * 1024
_YAML: Final = "tag:yaml.org,2002:"


def read(path: str) -> Configuration:
    """The configuration in a file. Raises CommandError, which names the line, the key, and what
    is accepted."""
    return _File(path).read()


class _File(NamedTuple):
    path: str

    def read(self) -> Configuration:
        sections = dict(self._pairs(self._compose(), "the file", SECTIONS))
        given = {
            name: [*self._pairs(node, name, rules(SECTIONS[name]))]
            for name, node in sections.items()
        }
        said = self._with(Configuration(), "http", given.get("http", []))
        for name, pairs in given.items():
            if name in _DATABASES and name != said.database:  # switched off, so not validated
                said = replace(said, given=(*said.given, *(f"{name}.{key}" for key, _ in pairs)))
            elif name != "http":
                said = self._with(said, name, pairs)
        return said

    def _with(self, said: Configuration, name: str, pairs: list[tuple[str, Node]]) -> Configuration:
        """The configuration with one more section read."""
        accepted, values = rules(SECTIONS[name]), {}
        for key, node in pairs:
            text = self._text(node, f"{name}.{key}", accepted[key])
            if text:  # else as if it were not there: a variable that is not set
                values[key] = self._value(node, text, f"{name}.{key}", accepted[key])
        given = (*said.given, *(f"{name}.{key}" for key in values))
        return replace(said, **{name: SECTIONS[name](**values)}, given=given)

    def _compose(self) -> Node:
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
            # What they say of it may quote a secret.
            mark = getattr(error, "problem_mark", None)
            line = f", line {mark.line + 1}" if mark else ""
            raise CommandError(
                f"{self.path}{line}: this is not YAML; indent with spaces, and quote text with "
                "special characters"
            ) from None
        if root is None:
            raise CommandError(f"{self.path} is empty; it needs at least sqlite.db_name")
        return root

    def _pairs(self, node: Node, place: str, known: Collection[str]) -> Iterator[tuple[str, Node]]:
        """The keys of a mapping that have a value, each once."""
        if node.tag == f"{_YAML}null":
            return
        if node.tag != f"{_YAML}map":
            raise self._refused(node, f"{place} must have keys: {', '.join(known)}")
        seen = []
        for key, value in node.value:
            if key.value not in tuple(known):
                shown = repr(key.value) if isinstance(key.value, str) else "of this kind"
                raise self._refused(
                    key, f"{place} has no key {shown}; its keys are {', '.join(known)}"
                )
            if key.value in seen:
                raise self._refused(key, f"{place} has the key {key.value!r} twice")
            seen.append(key.value)
            if value.tag != f"{_YAML}null":
                yield key.value, value

    def _text(self, node: Node, key: str, rule: Rule) -> str:
        if not isinstance(node.value, str) or not node.tag.startswith(_YAML):
            raise self._refused(node, f"{key} must be {rule.accepted}")
        if re.search("[\0\ud800-\udfff]", node.value):
            raise self._refused(node, f"{key} must be valid Unicode text without NUL")
        text = node.value
        if bare := _BARE_REFERENCE.fullmatch(text.strip()):
            text = f"${{{bare[1]}?}}"
        # What a variable holds is never taken for a reference, so any password can be given in one.
        written = _REFERENCE.sub(lambda found: found[4] if found[3] == "-" else "", text)
        if key in _CREDENTIALS and re.search(_LEFT_OVER, written):
            raise self._refused(
                node,
                f"{key} has a variable that cannot be expanded; write ${{NAME}},"
                " ${NAME:-default} or ${NAME:?}",
            )
        return _REFERENCE.sub(lambda found: self._expanded(node, key, found), text)

    def _expanded(self, node: Node, key: str, reference: re.Match[str]) -> str:
        """As a shell does: `-` gives a default and `?` requires the variable; after a colon, an empty
        variable counts as unset."""
        name, colon, operator, word = reference.groups()
        value = os.environ.get(name)
        if value or (value is not None and not colon):
            return value.rstrip("\r\n")  # as an env file from Windows leaves it
        if operator == "?":
            # A password that starts with $ may have been taken for the name.
            named = name if reference[0] in node.value else "that it names"
            raise self._refused(
                node, f"{key} needs the environment variable {named}, which is not set"
            )
        return word or ""

    def _value(self, node: Node, text: str, key: str, rule: Rule) -> Any:
        try:
            return rule.read(text)
        except (ValueError, KeyError):
            # As it is written: what a variable holds may be a secret in the wrong place.
            raise self._refused(
                node, f"{key} must be {rule.accepted}, got {node.value!r}"
            ) from None

    def _refused(self, node: Node, why: str) -> CommandError:
        return CommandError(f"{self.path}, line {node.start_mark.line + 1}: {why}")
