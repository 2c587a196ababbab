"""Loads the SQL migrations that build the schema. Each database has a *ledger*: a table that lists
the migrations applied to it.

Never edit a released migration: its checksum is in the ledger of every database that it was applied
to.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from logging import Logger
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from mqlite.errors import SchemaMismatch

if TYPE_CHECKING:
    from importlib.resources.abc import Traversable

SCHEMA_VERSION: Final = "py1"
UNFINISHED_COPY_TABLE: Final = "mqlite_copy"
"""The name of a table that exists only while `mqlite copy` fills a database. It holds the name of
the source database. Stores refuse to open a database that has this table."""

_FILE_NAME_PATTERN: Final = re.compile(r"(\d{4})_(\w+)\.sql")


class Migration(NamedTuple):
    version: int
    name: str
    script: str

    @property
    def label(self) -> str:
        """The migration's file name, without the extension."""
        return f"{self.version:04}_{self.name}"

    @property
    def checksum(self) -> str:
        """The digest of the script. It is the same for every git checkout, because
        `load_migrations` normalizes line endings."""
        return sha256_hex(self.script)


def sha256_hex(text: str) -> str:
    """Returns the SHA-256 of the text. It avoids `hashlib` if possible, because loading OpenSSL
    would slow down opening a database."""
    try:
        module = import_module("_sha2" if sys.version_info >= (3, 12) else "_sha256")
    except ImportError:
        module = import_module("hashlib")
    return str(module.sha256(text.encode()).hexdigest())


@cache
def load_migrations() -> tuple[Migration, ...]:
    """Returns all migrations of this version of mqlite, in order."""
    loaded = []
    for file in _folder().iterdir():
        if (match := _FILE_NAME_PATTERN.fullmatch(file.name)) is not None:
            script = file.read_text(encoding="utf-8").replace("\r\n", "\n")
            loaded.append(Migration(int(match[1]), match[2], script))
    return tuple(sorted(loaded, key=lambda migration: migration.version))


def _folder() -> Traversable:
    folder = Path(__file__).parent
    if folder.is_dir():
        return folder
    from importlib.resources import files  # slow to import, and needed only inside a zip

    return files(__name__)


def pending_migrations(
    applied: Sequence[tuple[Any, ...]], database_name: object
) -> tuple[Migration, ...]:
    """Returns the migrations that a database still needs. `applied` has the rows of its ledger:
    version, name and checksum. Raises SchemaMismatch if the ledger differs from this version's
    migrations or has newer ones."""
    known = load_migrations()
    for (version, name, checksum), migration in zip(applied, known, strict=False):
        if (version, checksum) != (migration.version, migration.checksum):
            raise SchemaMismatch(
                f"migration {name} of {database_name} does not match this version of mqlite"
            )
    if len(applied) > len(known):
        raise SchemaMismatch(f"the schema of {database_name} is newer than this version of mqlite")
    return known[len(applied) :]


def warn_if_upgraded(applied: Sequence[Migration], database_name: object, logger: Logger) -> None:
    """Logs a warning if the migrations that were just applied have changed an existing database."""
    if applied and applied[0].version > 1:  # a new database starts with migration 1
        logger.warning(
            "%s was upgraded from migration %d to %d: earlier versions no longer open it",
            database_name,
            applied[0].version - 1,
            applied[-1].version,
        )


def unfinished_copy_error(database_name: object) -> SchemaMismatch:
    """Returns the error for opening a database that is still being copied."""
    return SchemaMismatch(
        f"{database_name} is an unfinished copy: run the same 'mqlite copy' again, or delete it"
    )
