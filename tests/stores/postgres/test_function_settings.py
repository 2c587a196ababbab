"""Replacing one of mqlite's functions keeps what an administrator has set on it."""

import os
import re

import psycopg
import pytest

import mqlite
from mqlite.cli import main
from released import recordings
from support import postgres

pytestmark = pytest.mark.slow
DESCRIBE = """
    SELECT oid::regprocedure::text, proowner::regrole::text, proacl::text, prosecdef, proconfig
      FROM pg_proc WHERE pronamespace = current_schema()::regnamespace ORDER BY 1
"""
MAKE_OUTDATED = """
    UPDATE pg_proc SET prosrc = prosrc || '-- of another release'
     WHERE proname = 'mqlite_send' AND pronamespace = current_schema()::regnamespace
"""
COUNT_OUTDATED = """
    SELECT count(*) FROM pg_proc
     WHERE prosrc LIKE '%-- of another release' AND pronamespace = current_schema()::regnamespace
"""


class Site:
    """A queue whose schema belongs to an ordinary role, and a superuser's connection to it."""

    def __init__(self, admin):
        self.admin, self.owner = admin, f"owner_{os.urandom(4).hex()}"
        self.superuser_url = f"{postgres.server()}&schema={self.owner}"
        self.url = self.superuser_url.replace("user=postgres", f"user={self.owner}")
        admin.execute(f"CREATE ROLE {self.owner} LOGIN; CREATE ROLE {self.owner}_guest")
        admin.execute(f"CREATE SCHEMA AUTHORIZATION {self.owner}; SET search_path = {self.owner}")
        with mqlite.open(self.url) as mq:
            mq.create_queue("q")

    def replace_with_recording(self, release):
        """Replaces the schema with that of the release."""
        self.admin.execute(
            f"DROP SCHEMA {self.owner} CASCADE; CREATE SCHEMA AUTHORIZATION {self.owner}"
        )
        script = recordings.postgres_script(release).decode().replace("CREATE SCHEMA mqlite;", "")
        with psycopg.connect(self.url.rpartition("&schema=")[0]) as connection:
            connection.execute(
                re.sub(
                    r'(?<![\w\'])"?mqlite"?\.(?=mqlite_)|(?<=\')mqlite\.(?=mqlite_)',
                    f"{self.owner}.",
                    script,
                )
            )

    def functions(self, name=""):
        return [row for row in self.admin.execute(DESCRIBE) if row[0].startswith(name)]

    def alter(self, name, clauses):
        for function, *_ in self.functions(name):
            self.admin.execute(f"ALTER FUNCTION {function} {clauses}")

    def count_outdated(self):
        return self.admin.execute(COUNT_OUTDATED).fetchone()[0]


@pytest.fixture
def site():
    with psycopg.connect(postgres.server(), autocommit=True) as admin:
        yield (site := Site(admin))
        roles = f"{site.owner}, {site.owner}_guest"
        admin.execute(f"DROP OWNED BY {roles} CASCADE; DROP ROLE {roles}")


@pytest.mark.parametrize(
    "clauses",
    [
        "SECURITY DEFINER",
        "SECURITY DEFINER SET search_path = ''",
        """SET search_path = "$user", "Odd, ""name""=", 'it''s', "select", pg_temp""",
        "SET temp_tablespaces = '', 'Gone' SET DateStyle = ISO, DMY SET lock_timeout = 5000",
        r"""SET application_name = 'a=b, "c" ''d'' \ %s $1 {}' SET app.empty = ''""",
    ],
)
def test_each_overload_keeps_its_settings_owner_and_grants(site, clauses):
    (for_bytes, *_), (for_text, *_) = site.functions("mqlite_send")
    site.admin.execute(f"ALTER FUNCTION {for_bytes} {clauses}")
    site.admin.execute(f"ALTER FUNCTION {for_text} SET work_mem = '5MB'")
    site.admin.execute(f"REVOKE ALL ON FUNCTION {for_text} FROM PUBLIC")
    site.admin.execute(f"GRANT EXECUTE ON FUNCTION {for_text} TO {site.owner}_guest")
    site.admin.execute(MAKE_OUTDATED)
    before = site.functions()
    mqlite.open(site.superuser_url).close()
    assert (site.count_outdated(), site.functions()) == (0, before)


@pytest.mark.parametrize(("path", "kept"), [('Ab,"Cd" , É', 'ab, "Cd", "É"'), ("", '""')])
def test_a_path_from_a_session_keeps_its_meaning(site, path, kept):
    [(function, *_), _] = site.functions("mqlite_send")
    with site.admin.transaction():
        site.admin.execute("SELECT set_config('search_path', %s, true)", [path])
        site.admin.execute(f"ALTER FUNCTION {site.owner}.{function} SET search_path FROM CURRENT")
    site.admin.execute(MAKE_OUTDATED)
    mqlite.open(site.url).close()
    assert site.functions(function)[0][-1] == [f"search_path={kept}"]


def test_a_role_without_access_to_the_tables_still_sends(site):
    site.alter("mqlite_send", "SECURITY DEFINER SET search_path = ''")
    site.admin.execute(f"GRANT USAGE ON SCHEMA {site.owner} TO {site.owner}_guest; {MAKE_OUTDATED}")
    with mqlite.open(site.url) as mq:
        site.admin.execute(f"SET ROLE {site.owner}_guest; SELECT mqlite_send('q', 'a'); RESET ROLE")
        assert (site.count_outdated(), mq.stats("q").total) == (0, 1)


@pytest.mark.parametrize("setting", ["log_statement", "app.audit"])
def test_a_role_that_cannot_restore_a_setting_starts_and_leaves_the_function(site, caplog, setting):
    site.alter("mqlite_send", f"SET work_mem = '5MB' SET {setting} = 'none'")
    site.admin.execute(MAKE_OUTDATED)
    before = site.functions()
    with mqlite.open(site.url) as mq:
        site.admin.execute("SELECT mqlite_send('q', 'placed')")
        assert (mq.stats("q").total, mq.status().warnings) == (1, [])
    assert (site.count_outdated(), site.functions()) == (2, before)
    assert caplog.text.count(f"cannot set {setting} on mqlite_send") == 1
    mqlite.open(site.superuser_url).close()
    assert (site.count_outdated(), site.functions()) == (0, before)


def test_a_migration_fails_if_it_cannot_replace_the_function(site, capsys):
    site.replace_with_recording("0.11.0")
    site.alter("mqlite_send", "SET log_statement = 'none'")
    before = site.functions()
    assert main(["migrate", "--db", site.url]) == 1
    assert "cannot set log_statement on mqlite_send" in capsys.readouterr().err
    assert site.functions() == before
    assert main(["migrate", "--db", site.superuser_url]) == 0
    site.admin.execute("SELECT mqlite_send('orders', 'placed', 'a group')")
    assert [row[-1] for row in site.functions("mqlite_send")] == [["log_statement=none"]] * 2


@pytest.mark.parametrize(
    ("clauses", "settings", "warnings"),
    [
        ("SET work_mem = '5MB'", ["search_path=pg_catalog, pg_temp", "work_mem=5MB"], 0),
        ("SET search_path = ''", ['search_path=""'], 0),
        ("SECURITY INVOKER RESET ALL", ["search_path=pg_catalog, pg_temp"], 0),
        ("SET log_statement = 'none'", ["search_path=pg_catalog, pg_temp"], 1),
    ],
)
def test_a_migration_adds_them_to_the_settings_of_a_trigger_function(
    site, caplog, clauses, settings, warnings
):
    site.replace_with_recording("0.5.0")
    site.admin.execute(f"""
        CREATE FUNCTION mqlite_reserve_numbers() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN END';
        ALTER FUNCTION mqlite_reserve_numbers OWNER TO {site.owner}
    """)
    site.alter("mqlite_reserve_numbers", clauses)
    recordings.migrate(site.url)
    [(*_, is_definer, found)] = site.functions("mqlite_reserve_numbers")
    assert (is_definer, found) == (True, settings)
    assert caplog.text.count("has reset the setting log_statement") == warnings


def test_functions_that_are_not_replaced_are_not_written(site, caplog):
    """An application has many functions with settings, and its programs restart often."""
    for number in range(200):
        site.admin.execute(
            f"CREATE FUNCTION mqlite_own_{number}() RETURNS int LANGUAGE sql SECURITY DEFINER"
            " SET log_statement = 'none' AS 'SELECT 1'"
        )
    site.admin.execute(MAKE_OUTDATED)
    select = (
        "SELECT oid, xmin::text FROM pg_proc WHERE pronamespace = current_schema()::regnamespace"
    )
    written = []
    for _ in range(5):
        before = {*site.admin.execute(select)}
        mqlite.open(site.url).close()
        written.append(len({*site.admin.execute(select)} - before))
    assert (written, caplog.text) == ([2, 0, 0, 0, 0], "")
    assert [row[-2:] for row in site.functions("mqlite_send")] == [(False, None)] * 2
