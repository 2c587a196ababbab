"""Tasks on the main thread do not inherit the transaction of an import."""

import pytest

SHOP = """
import contextlib, sqlite3, threading, mqlite, psycopg
from sqlalchemy import create_engine, event, orm, text

class Base(orm.DeclarativeBase): ...

class Tax(Base):
    __tablename__ = "tax"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    rate: orm.Mapped[int]

server, _, schema = DATABASE.partition("&schema=")
if schema:
    connect = lambda: psycopg.connect(server, options=f"-csearch_path={schema}")
    engine = create_engine("postgresql+psycopg://", creator=connect)
else:
    engine = create_engine("sqlite:///site.db")
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
Base.metadata.create_all(engine)
with engine.begin() as connection:
    connection.execute(text("INSERT INTO tax VALUES (1, 19)"))
Session, Other = (orm.scoped_session(orm.sessionmaker(engine)) for _ in range(2))
app = mqlite.App(concurrency=1, retries=0)
"""
READS = """
TAX = Session.get(Tax, 1)

@app.on_child_start
def probe():
    with contextlib.suppress(Exception):
        Other.execute(text("SELECT * FROM missing"))

@app.task(name="task")
def raise_tax():
    assert threading.current_thread() is threading.main_thread()
    rate = TAX.rate
    with Session.begin():
        TAX.rate = rate + 1
    with Other.begin():
        return Other.scalar(text("SELECT rate FROM tax"))
"""
STALE = """
TAX = Session.get(Tax, 1)

@app.task(name="task")
def raise_tax():
    with Other.begin():
        Other.execute(text("UPDATE tax SET rate = rate + 100"))
    Session.get(Tax, 1).rate += 1
    Session.commit()
    rate = Session.scalar(text("SELECT rate FROM tax"))
    Session.remove()
    return rate, TAX.rate
"""
WRITES = """
Session.execute(text("UPDATE tax SET rate = 7"))
Other.add(Tax(id=2, rate=0))

@app.task(name="task")
def roll_back():
    pending = Session.scalar(text("SELECT rate FROM tax"))
    Session.rollback()
    return pending, Session.scalar(text("SELECT sum(rate) FROM tax")), len(Other.new)
"""
THREADS = """
TAX, IMPORTING = Session.get(Tax, 1), Session()
Other.add(Tax(id=2, rate=0))

@app.task(name="task")
def look():
    return IMPORTING.in_transaction(), TAX.rate
"""
pytestmark = pytest.mark.parametrize("store", ["file", "postgres"])


def run(site, source, count, *flags):
    database = site.environment["MQLITE_DB"]
    (site.folder / "shop.py").write_text(f"DATABASE = {database!r}{SHOP}{source}")
    site.mq.create_queue("default")
    jobs = [site.mq.enqueue("default", "{}", subject="task") for _ in range(count)]
    worker = site.start(*flags, app="shop:app")
    finished = [site.finished(job.id) for job in jobs]
    site.stop(worker)
    return [job.error or job.result for job in finished]


def test_a_transaction_that_only_read_is_ended_and_its_objects_stay_usable(site):
    assert run(site, READS, 3) == [20, 21, 22]
    assert "scoped_session open" not in site.log


def test_a_task_sees_current_rows_and_a_removed_session_leaves_the_imported_values(site):
    assert run(site, STALE, 2) == [[120, 19], [221, 19]]
    assert "tasks share 1 objects" in site.log


def test_a_transaction_that_wrote_is_left_alone_and_logged(site):
    assert run(site, WRITES, 1) == [[7, 19, 1]]
    assert site.log.count("scoped_session open, and it has uncommitted changes") == 2


def test_a_child_with_several_threads_ends_the_transaction_too(site):
    assert run(site, THREADS, 1, "--concurrency=4") == [[False, 19]]
    assert site.log.count("it has uncommitted changes. Nothing will commit it") == 1
