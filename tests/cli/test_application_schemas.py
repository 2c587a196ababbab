"""The commands that check or copy a file whose schema needs the application's SQL functions."""

import json
import sqlite3
from contextlib import closing, contextmanager

import pytest

import mqlite

pytestmark = pytest.mark.costly

EDIT_SCHEMA = "PRAGMA writable_schema = ON;"
SCHEMAS = {
    "constraint": "CREATE TABLE codes (code CHECK (mine(code) <> ''))",
    "index": "CREATE TABLE codes (code); CREATE INDEX i ON codes (mine(code))",
    "partial index": "CREATE TABLE codes (code); CREATE INDEX i ON codes (code) WHERE mine(code)",
    "virtual column": "CREATE TABLE codes (code, short AS (mine(code)) NOT NULL)",
    "stored column": "CREATE TABLE codes (code, short AS (mine(code)) STORED)",
    "collated column": "CREATE TABLE codes (code COLLATE backwards)",
    "collated index": "CREATE TABLE codes (code COLLATE backwards UNIQUE)",
    "collated key": "CREATE TABLE codes (code COLLATE backwards PRIMARY KEY) WITHOUT ROWID",
    "collated parent": """CREATE TABLE codes (code COLLATE backwards PRIMARY KEY);
        CREATE TABLE "customer's uses" (code REFERENCES codes)""",
    "generated child": """CREATE TABLE codes (code UNIQUE);
        CREATE TABLE uses (code, short AS (mine(code)) REFERENCES codes (code))""",
}
HARMLESS_SCHEMAS = {
    "built-in function": "CREATE TABLE codes (code); CREATE INDEX i ON codes (lower(code))",
    "view": "CREATE TABLE codes (code); CREATE VIEW v AS SELECT mine(code) FROM codes",
    "trigger": """CREATE TABLE codes (code);
        CREATE TRIGGER t AFTER INSERT ON codes BEGIN SELECT mine(1); END""",
    "missing module": f"""CREATE TABLE codes (code); {EDIT_SCHEMA} INSERT INTO sqlite_master
        VALUES ('table', 'v', 'v', 0, 'CREATE VIRTUAL TABLE v USING mine(x)')""",
}
ORPHAN = """CREATE TABLE customers (id INTEGER PRIMARY KEY);
    CREATE TABLE orders (customer REFERENCES customers); INSERT INTO orders VALUES (7)"""


@contextmanager
def application(path):
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.create_function("mine", 1, str, deterministic=True)
        connection.create_collation("backwards", lambda a, b: (a < b) - (a > b))
        yield connection


def create(database, *scripts):
    with mqlite.open(database) as mq:
        mq.create_queue("q")
        mq.send("q", "first")
    with application(database) as connection:
        connection.executescript(";".join(scripts))
        connection.execute("INSERT INTO codes (code) VALUES ('1'), ('2'), ('3')")


def root_page(database, name):
    with application(database) as connection:
        [(page,)] = connection.execute("SELECT rootpage FROM sqlite_master WHERE name = ?", (name,))
        [(page_size,)] = connection.execute("PRAGMA page_size")
    return slice((page - 1) * page_size, page * page_size)


def change_bytes(database, where, change):
    data = bytearray(database.read_bytes())
    data[where] = change(data[where])
    database.write_bytes(data)


def assert_all_report_damage(database, cli):
    snapshot, target = database.with_name("snapshot.db"), database.with_name("target.db")
    for words in (["restore", database, "--db", target], ["doctor"], ["backup", snapshot]):
        result = cli(*map(str, words))
        assert (result.code, "is damaged" in result.err) == (1, True), (words, result.err)
    assert not target.exists()
    assert not list(database.parent.glob("*snapshot*"))


@pytest.mark.parametrize("kind", SCHEMAS | HARMLESS_SCHEMAS)
def test_every_command_works_or_says_why_not(database, tmp_path, cli, ok, kind):
    create(database, (SCHEMAS | HARMLESS_SCHEMAS)[kind])
    snapshot = tmp_path / "snapshot.db"
    backup = cli("backup", str(snapshot))
    assert backup.code == 0
    assert "which can hold erased data" in backup.err if kind in SCHEMAS else not backup.err
    with closing(sqlite3.connect(f"{snapshot.as_uri()}?mode=ro", uri=True)) as reader:
        assert reader.execute("PRAGMA journal_mode").fetchall() == [("delete",)]
    assert len(list(tmp_path.glob("*snapshot*"))) == 2
    ok("backup", "--verify", str(snapshot))
    ok("send", "q", "second")
    for words in (["doctor"], ["doctor", "--repair"], ["vacuum"], ["status"]):
        ok(*words)
    ok("copy", str(database), str(tmp_path / "copy.db"))

    vacuum = cli("vacuum", "--full")
    assert (vacuum.code, vacuum.err.count("\n")) == ((1, 1) if kind in SCHEMAS else (0, 0))
    assert ("run VACUUM on a connection of your application" in vacuum.err) == (kind in SCHEMAS)

    assert json.loads(ok("restore", str(snapshot), "--output", "json"))["go_back"]
    with mqlite.open(database) as mq:
        assert [message.text for message in mq.peek("q")] == ["first"]
        assert mq.examine() == []
        mq.repair()
    with application(database) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert len(connection.execute("SELECT code FROM codes").fetchall()) == 3


def test_the_warnings_name_only_the_tables_that_were_left_out(database, tmp_path, cli, ok):
    create(database, SCHEMAS["collated parent"], ORPHAN)
    snapshot = str(tmp_path / "snapshot.db")
    ok("backup", snapshot)
    unchecked = [
        f"mqlite cannot fully check the {what} (no such collation sequence: backwards)"
        for what in ("integrity of the table codes", "foreign keys of the table customer's uses")
    ]
    assert json.loads(cli("doctor", "--output", "json").out) == {
        "problems": ["rows of orders refer to missing rows of customers: 1"],
        "warnings": unchecked,
    }
    expected = [*unchecked, "the application's table orders has rows that refer to missing rows"]
    for words in (["backup", "--verify"], ["restore"]):
        assert cli(*words, snapshot).err.splitlines() == [f"warning: {each}" for each in expected]


def test_an_invalid_foreign_key_is_a_problem_only_for_the_doctor(database, tmp_path, cli):
    create(database, "CREATE TABLE codes (code); CREATE TABLE uses (c REFERENCES codes (code))")
    for command in ("backup", "restore"):
        result = cli(command, str(tmp_path / "snapshot.db"))
        assert result.code == 0
        assert "cannot fully check the foreign keys of the table uses" in result.err
    assert "error: foreign keys cannot be checked (foreign key mismatch" in cli("doctor").err


def test_orphans_in_the_queues_tables_still_fail(database, tmp_path, cli, ok):
    create(database, SCHEMAS["collated parent"])
    with mqlite.open(database) as mq:
        mq.subscribe("events", "eu")
    with application(database) as connection:
        connection.execute("DELETE FROM mqlite_queues")
    result = cli("backup", str(tmp_path / "snapshot.db"))
    assert (result.code, "refer to missing rows" in result.err) == (1, True)


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        *((kind, "mqlite_values") for kind in ("constraint", "virtual column", "collated key")),
        *((kind, "codes") for kind in ("constraint", "index", "collated index")),
        *((kind, "codes") for kind in ("collated key", "virtual column")),
        ("index", "i"),
        ("collated index", "sqlite_autoindex_codes_1"),
    ],
)
def test_a_damaged_page_still_fails(database, cli, kind, name):
    create(database, SCHEMAS[kind])
    change_bytes(database, root_page(database, name), lambda page: b"\xff" * len(page))
    assert_all_report_damage(database, cli)


UNCHECKED_TABLES = {
    "virtual column": "(code UNIQUE, number, short TEXT AS (mine(code)))",
    "no rowid": "(code UNIQUE, number PRIMARY KEY, short TEXT AS (mine(code))) WITHOUT ROWID",
    "collated key": "(code UNIQUE, number COLLATE backwards PRIMARY KEY, short) WITHOUT ROWID",
    "collated column": "(code COLLATE backwards UNIQUE, number, short TEXT AS (mine(code)))",
}
"""Tables that cannot pass even a quick check."""
INDEXES = {
    "sqlite_autoindex_codes_1": "",
    "plain": "(number)",
    "customer's": "(short)",
    "expression": "(mine(number))",
    "collated": "(code COLLATE backwards)",
}


def create_with_indexes(database, kind):
    """Each index gets several pages."""
    mqlite.open(database).close()
    with application(database) as connection:
        connection.execute(f"CREATE TABLE codes {UNCHECKED_TABLES[kind]}")
        connection.execute("CREATE INDEX partial ON codes (number) WHERE mine(code) > '5'")
        for name, key in INDEXES.items():
            if key:
                connection.execute(f'CREATE INDEX "{name}" ON codes {key}')
        connection.execute("""WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000)
            INSERT INTO codes (code, number) SELECT 'c' || i, 'n' || i FROM n""")


@pytest.mark.parametrize("kind", UNCHECKED_TABLES)
@pytest.mark.parametrize("name", INDEXES)
def test_a_damaged_index_of_an_unchecked_table_fails(database, cli, kind, name):
    create_with_indexes(database, kind)
    root = root_page(database, name)
    size, header = root.stop - root.start, database.read_bytes()[root][:12]
    assert header[0] == 2  # an interior page, whose header ends with the number of its last child
    last_leaf = int.from_bytes(header[8:])
    change_bytes(database, slice((last_leaf - 1) * size, last_leaf * size), lambda _: bytes(size))
    assert_all_report_damage(database, cli)


@pytest.mark.parametrize("kind", UNCHECKED_TABLES)
def test_healthy_indexes_of_an_unchecked_table_cause_one_warning(database, tmp_path, cli, ok, kind):
    create_with_indexes(database, kind)
    ok("backup", str(tmp_path / "snapshot.db"))
    report = json.loads(ok("doctor", "--output", "json"))
    assert report["problems"] == []
    assert ["integrity of the table codes" in each for each in report["warnings"]] == [True]


def test_a_damaged_list_of_free_pages_still_fails(database, cli):
    create(database, SCHEMAS["collated key"], "CREATE TABLE t AS SELECT zeroblob(50000)")
    with application(database) as connection:
        connection.execute("DROP TABLE t")
    change_bytes(database, slice(36, 40), lambda count: (int.from_bytes(count) - 1).to_bytes(4))
    assert_all_report_damage(database, cli)


def test_a_wrong_index_next_to_a_constraint_still_fails(database, cli):
    create(database, SCHEMAS["constraint"], "CREATE INDEX i ON codes (code)")
    change_bytes(database, root_page(database, "codes"), lambda page: page[:-1] + b"9")
    assert_all_report_damage(database, cli)


def test_a_row_that_a_built_in_function_refuses_is_damage(database, cli):
    create(database, SCHEMAS["index"], "CREATE TABLE notes AS SELECT '{}' AS note")
    with application(database) as connection:
        connection.execute("CREATE INDEX by_id ON notes (json_extract(note, '$.id'))")
    change_bytes(database, root_page(database, "notes"), lambda page: page[:-1] + b"!")
    assert_all_report_damage(database, cli)


def test_commits_during_the_copy_neither_restart_nor_enter_it(database, tmp_path, ok, monkeypatch):
    create(database, SCHEMAS["constraint"], "CREATE TABLE t AS SELECT zeroblob(10000000)")
    remaining_pages, connect = [], sqlite3.connect

    def commit(_status, remaining, _total):
        assert remaining not in remaining_pages
        remaining_pages.append(remaining)
        with application(database) as connection:
            connection.execute("DELETE FROM codes")

    class CommittingBetweenSteps(sqlite3.Connection):
        def backup(self, target, **options):
            super().backup(target, **options | {"progress": commit})

    monkeypatch.setattr(
        sqlite3, "connect", lambda *a, **k: connect(*a, **k, factory=CommittingBetweenSteps)
    )
    ok("backup", str(tmp_path / "snapshot.db"))
    assert len(remaining_pages) > 1
    with application(tmp_path / "snapshot.db") as connection:
        assert connection.execute("SELECT count(*) FROM codes").fetchall() == [(3,)]
