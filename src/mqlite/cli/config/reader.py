"""Reads the YAML file that `--config` names into a `Configuration`, which defines the valid keys.

Each value is parsed from the text in the file, ignoring YAML's implicit types: a password may look
like a number, and `off` may be a word rather than a boolean.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import replace

from mqlite.cli.config.schema import (
    DATABASE_SECTIONS,
    SECTIONS,
    Configuration,
    Rule,
    rules_by_key,
)
from mqlite.cli.config.variables import VariableError, expand_variables
from mqlite.cli.files import read_file
from mqlite.cli.streams import CommandError
from mqlite.runtime.links import install_hint
from mqlite.runtime.text_input import decode_text

if TYPE_CHECKING:
    from yaml import Node


_SECRET_KEYS: Final = ("http.tokens", "pgsql.password", "turso.url")
"""The keys whose values are or contain secrets."""
MAX_FILE_BYTES: Final = 256 * 1024
_YAML_TAG_PREFIX: Final = "tag:yaml.org,2002:"


def read_configuration(path: str) -> Configuration:
    """Reads a configuration file. Raises CommandError, which names the line, the key and the
    accepted values."""
    return _ConfigurationFile(path).read()


def _compose(text: str) -> Node | None:
    """Like `yaml.compose`, but also raises YAMLError for the mistakes that PyYAML does not check,
    such as the escape `\\U20270101`, which names no character."""
    import yaml

    loader = yaml.SafeLoader(text)
    try:
        return loader.get_single_node()
    except (ValueError, OverflowError):
        raise yaml.MarkedYAMLError(problem_mark=loader.get_mark()) from None
    finally:
        loader.dispose()


class _ConfigurationFile(NamedTuple):
    path: str

    def read(self) -> Configuration:
        section_nodes = dict(self._mapping_items(self._parse_yaml(), "the file", SECTIONS))
        items_by_section = {
            name: [*self._mapping_items(node, name, rules_by_key(SECTIONS[name]))]
            for name, node in section_nodes.items()
        }
        # Parse `http` first, because `http.driver` selects the database section.
        config = self._with_section(Configuration(), "http", items_by_section.get("http", []))
        for name, items in items_by_section.items():
            if name in DATABASE_SECTIONS and name != config.database_section_name:
                # This database is not used. List its keys as `given`, but do not parse the values.
                unused_keys = [f"{name}.{key}" for key, _ in items]
                config = replace(config, given=(*config.given, *unused_keys))
            elif name != "http":
                config = self._with_section(config, name, items)
        return config

    def _with_section(
        self, config: Configuration, name: str, items: list[tuple[str, Node]]
    ) -> Configuration:
        """Parses one section, and returns a copy of the configuration that includes it."""
        rule_by_key = rules_by_key(SECTIONS[name])
        values = {}
        for key, node in items:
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
            root = _compose(text)
        except (yaml.YAMLError, RecursionError) as error:
            # Do not include the parser's message, which may quote a secret.
            mark = getattr(error, "problem_mark", None)
            line = f", line {mark.line + 1}" if mark else ""
            advice = "indent with spaces, and quote text with special characters"
            if mark and "\\" in text[max(mark.index - 2, 0) : mark.index]:
                advice = "put text with a backslash in single quotes"
            raise CommandError(f"{self.path}{line}: this is not YAML; {advice}") from None
        if root is None:
            raise CommandError(f"{self.path} is empty; it needs at least sqlite.db_name")
        return root

    def _mapping_items(
        self, node: Node, mapping_name: str, known_keys: Collection[str]
    ) -> Iterator[tuple[str, Node]]:
        """Yields the keys and values of a mapping, and skips null values. Raises CommandError for
        an unknown or duplicate key."""
        if node.tag == f"{_YAML_TAG_PREFIX}null":
            return
        # The tag alone proves nothing, because the file can put `!!map` before any value.
        if node.tag != f"{_YAML_TAG_PREFIX}map" or getattr(node, "id", "") != "mapping":
            raise self._error_at(node, f"{mapping_name} must have keys: {', '.join(known_keys)}")
        seen = []
        for key, value in node.value:
            if key.value not in tuple(known_keys):  # a tuple, as a YAML key may be unhashable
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
        # Reject NUL and lone surrogates, which YAML escapes can produce.
        if re.search("[\0\ud800-\udfff]", node.value):
            raise self._error_at(node, f"{key} must be valid Unicode text without NUL")
        try:
            return expand_variables(node.value, key, is_secret=key in _SECRET_KEYS)
        except VariableError as error:
            raise self._error_at(node, str(error)) from None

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
