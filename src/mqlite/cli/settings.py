"""What a configuration file means to a broker of ours."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import quote, unquote

from mqlite.cli.command import option
from mqlite.cli.configuration import Configuration, PgsqlSection, read
from mqlite.cli.streams import CommandError
from mqlite.errors import MqliteError
from mqlite.runtime.text_input import unwrapped

if TYPE_CHECKING:
    from mqlite.broker.serve import ServeOptions
    from mqlite.embedded.core import OpenOptions

LOGGER: Final = logging.getLogger("mqlite.broker")
CONFIG: Final = option("--config", metavar="path", help="configuration file in BlockQueue's format")

NO_EFFECT: Final = (
    "sqlite.busy_timeout",
    "sqlite.max_open_conns",
    "sqlite.max_idle_conns",
    "sqlite.cache_size",
    "sqlite.mmap_size",
    "sqlite.checkpoint_interval",
    "pgsql.timezone",
    "pgsql.max_idle_conns",
    "writer.batch_size",
    "writer.flush_interval",
)
"""Accepted and checked, no more. Keys of databases that `http.driver` does not choose are not even
checked."""

_NEEDED: Final = {"sqlite": ["db_name"], "turso": ["url"], "pgsql": ["host", "username", "name"]}
_MOST_CONNECTIONS: Final = 1000
_EVEN_IF_BLANK: Final = ("MQLITE_ADDR", "MQLITE_TOKENS")
"""A blank one is no choice of the file's: a secret that nobody filled in must not turn
authentication off."""


class LoadedConfiguration(NamedTuple):
    """A configuration, and the file that it is from; without one, the defaults of `mqlite serve`."""

    path: str = ""
    said: Configuration | None = None

    @contextmanager
    def in_environment(self) -> Iterator[None]:
        """For a `with` block the file speaks where the environment is silent, so that whatever reads
        a variable has the one order of precedence. Errors name the file's keys."""
        silent = {
            name: said
            for name, said in self._variables().items()
            if not os.environ.get(name, "").strip()
            and not (name in _EVEN_IF_BLANK and name in os.environ)
        }
        os.environ.update({name: value for name, (_, value) in silent.items()})
        try:
            yield
        except (CommandError, MqliteError) as error:
            text = str(error)
            for name, (key, _) in silent.items():
                text = text.replace(name, key)
            raise CommandError(text) from None
        finally:
            for name in silent:
                del os.environ[name]

    def _variables(self) -> dict[str, tuple[str, str]]:
        """The file's key for a variable, and its value."""
        if self.said is None:
            return {}
        http, kept = self.said.http, self.said.maintenance
        section = self.said.database
        credential = ""
        if section == "sqlite":
            database, durability = self.said.sqlite.db_name, self.said.sqlite.durability
        elif section == "turso":
            (database, credential), durability = _parted(self.said.turso.url), "relaxed"
        else:
            database, durability = _url(self.said.pgsql), self.said.pgsql.durability
        host = f"[{http.host.strip('[]')}]" if ":" in http.host else http.host
        found = {
            "MQLITE_ADDR": ("http.host", f"{host}:{http.port}"),
            "MQLITE_DB": (section, database),
            "MQLITE_SYNC": (
                f"{section}.durability",
                "FULL" if durability == "strict" else "NORMAL",
            ),
            "MQLITE_METRICS": ("metric.enable", str(self.said.metric.enable).lower()),
            "MQLITE_DLQ_MAX_AGE": (
                "maintenance.dead_letter_retention",
                f"{kept.dead_letter_retention}s",
            ),
            "MQLITE_DLQ_MAX_COUNT": ("maintenance.dead_letter_retention", "0"),
        }
        if credential and not os.environ.get("MQLITE_DB", "").strip():  # not for another server
            found["MQLITE_DB_AUTH_TOKEN"] = ("turso.url", credential)
        return found | ({"MQLITE_TOKENS": ("http.tokens", http.tokens)} if http.tokens else {})

    @property
    def options(self) -> OpenOptions:
        """Of the queue. A bound of 0 is the default."""
        if self.said is None:
            return {}
        writer = self.said.writer
        found: OpenOptions = {"retain_runs": self.said.maintenance.schedule_run_retention}
        if writer.max_pending_messages:
            found["max_pending_messages"] = writer.max_pending_messages
        if writer.max_pending_bytes:
            found["max_pending_bytes"] = writer.max_pending_bytes
        return found

    @property
    def serving(self) -> ServeOptions:
        """Of the broker. Where a connection has a timeout of 0, it has none."""
        if self.said is None:
            return {}
        from mqlite.broker.limits import Timeouts

        http = self.said.http
        return {
            "retain_completed": self.said.maintenance.processed_retention,
            "timeouts": Timeouts(
                header=http.read_header_timeout or inf,
                idle=http.idle_timeout or inf,
                stall=http.write_timeout,
                grace=http.shutdown,
            ),
        }

    def log(self) -> None:
        """Set up the log, whose first line names the keys that say nothing to this broker."""
        from mqlite.cli.logs import log_to

        if self.said is None:
            log_to()
            return
        chosen = self.said.logging
        log_to(stdout=not chosen.stderr, level=chosen.level, form=chosen.type)
        others = {"sqlite", "pgsql", "turso"} - {self.said.database}
        idle = [
            key for key in self.said.given if key in NO_EFFECT or key.partition(".")[0] in others
        ]
        if idle:
            LOGGER.info("%s: these keys have no effect: %s", self.path, ", ".join(idle))


def read_settings(path: str | None) -> LoadedConfiguration:
    """What the file of `--config` says, if there is one. Raises CommandError."""
    if path is None:
        return LoadedConfiguration()
    said = read(path)
    section = said.database
    for key in _NEEDED[section]:
        if not getattr(getattr(said, section), key):
            raise CommandError(f"{path}: {section}.{key} is missing; it names the database")
    return LoadedConfiguration(path, said)


def _parted(url: str) -> tuple[str, str]:
    """The URL of a libSQL database without its `authToken`, and that."""
    place, _, query = unwrapped(url).partition("?")
    options = query.split("&") if query else []
    tokens = [each for each in options if each.startswith("authToken=")]
    others = "&".join(each for each in options if each not in tokens)
    database = f"{place}?{others}" if others else place
    return database, unquote(tokens[-1].partition("=")[2]) if tokens else ""


def _url(server: PgsqlSection) -> str:
    """Whatever is in names and passwords."""
    user, password, name = (
        quote(text, safe="") for text in (server.username, server.password, server.name)
    )
    credentials = f"{user}:{password}" if password else user
    host = f"[{server.host.strip('[]')}]" if ":" in server.host else quote(server.host, safe="")
    place = f"{host}:{server.port}" if server.port else host
    options = f"sslmode={server.ssl_mode}"
    if server.max_open_conns:
        options += f"&connections={min(server.max_open_conns, _MOST_CONNECTIONS)}"
    return f"postgresql://{credentials}@{place}/{name}?{options}"
