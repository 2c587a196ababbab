"""The schema, as the steps in which it came about; each store keeps a ledger of those it has had.

A file that has been released is never edited: its checksum stands in the ledger of every database
it was applied to.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from mqlite.errors import SchemaMismatch

if TYPE_CHECKING:
    from importlib.resources.abc import Traversable

SCHEMA_VERSION: Final = "py1"
UNFINISHED: Final = "mqlite_copy"
"""A table with the name of the source, as long as a copy has not ended. Nobody opens it then."""

_FILE: Final = re.compile(r"(\d{4})_(\w+)\.sql")


class Migration(NamedTuple):
    version: int
    name: str
    script: str

    @property
    def label(self) -> str:
        """As its file is called."""
        return f"{self.version:04}_{self.name}"

    @property
    def checksum(self) -> str:
        """Of the text with its line ends made equal, so that a checkout changes nothing."""
        return digest(self.script)


def digest(text: str) -> str:
    """SHA-256, where possible without `hashlib`: loading OpenSSL would slow down every opening."""
    try:
        module = import_module("_sha2" if sys.version_info >= (3, 12) else "_sha256")
    except ImportError:
        module = import_module("hashlib")
    return str(module.sha256(text.encode()).hexdigest())


@cache
def migrations() -> tuple[Migration, ...]:
    """All that this version knows, in order."""
    found = []
    for file in _folder().iterdir():
        if (match := _FILE.fullmatch(file.name)) is not None:
            script = file.read_text(encoding="utf-8").replace("\r\n", "\n")
            found.append(Migration(int(match[1]), match[2], script))
    return tuple(sorted(found, key=lambda migration: migration.version))


def _folder() -> Traversable:
    folder = Path(__file__).parent
    if folder.is_dir():
        return folder
    from importlib.resources import files  # slow to import, and needed only inside a zip

    return files(__name__)


def not_applied(applied: Sequence[tuple[Any, ...]], where: object) -> tuple[Migration, ...]:
    """What a database has not had yet. `applied` is its ledger: versions, names and checksums. Raises
    SchemaMismatch where that is another one's."""
    known = migrations()
    for (version, name, checksum), migration in zip(applied, known, strict=False):
        if (version, checksum) != (migration.version, migration.checksum):
            raise SchemaMismatch(
                f"migration {name} of {where} does not match this version of mqlite"
            )
    if len(applied) > len(known):
        raise SchemaMismatch(f"the schema of {where} is newer than this version of mqlite")
    return known[len(applied) :]


def unfinished_copy(where: object) -> SchemaMismatch:
    """The error for who opens a copy too early."""
    return SchemaMismatch(
        f"{where} is an unfinished copy: run the same 'mqlite copy' again, or delete it"
    )
