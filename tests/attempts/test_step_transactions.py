"""A step or a checkpoint is saved if and only if its own writes are committed. `django_checks.py` covers Django."""

import asyncio
import sqlite3

import asyncpg
import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.harness.postgres import postgres_server
from wheelsched.testing import perform
from wheelsched.worker import current_job
from wheelsched.worker.attempt.hooks import resolve
from wheelsched.worker.attempt.transactions.writes import WATCHES, Watches, is_watched_write

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int] = mapped_column(default=0)


@pytest.fixture(scope="module")
def url():
    with postgres_server() as server:
        url = server.url(server.create_database())
        with psycopg.connect(url) as connection:
            connection.execute("CREATE TABLE invoices (id serial PRIMARY KEY, cents int)")
        yield url


@pytest.fixture
def engine(tmp_path):
    Base.metadata.create_all(engine := sa.create_engine(f"sqlite:///{tmp_path}/db"))
    with Session(engine) as session, session.begin():
        session.add(Invoice(id=1))
    yield engine
    engine.dispose()


def is_saved(end):
    if end.outcome != "succeeded":
        assert (end.outcome, end.error["type"], end.job.checkpoint) == ("fatal_failure", "CheckpointNotSaved", None), end.error
        assert "is not committed" in end.error["message"]
    return end.job.checkpoint is not None


SQL = {"read": "SELECT count(*) FROM invoices", "write": "INSERT INTO invoices (cents) VALUES (1)"}
# What the handler does before the step, what the step does, and whether it is saved.
CASES = [
    ("", "write", False),
    ("write", "write", False),
    ("", "write commit write", False),
    ("read", "read", True),
    ("write", "read", True),
    ("", "write commit read", True),
    ("", "write rollback", True),
]


@pytest.mark.parametrize("library", ["sqlite3", "psycopg", "async psycopg", "asyncpg", "Connection", "AsyncSession"])
async def test_a_step_is_saved_unless_it_leaves_a_statement_uncommitted(request, engine, library):
    async def connect():
        if library in ("sqlite3", "Connection"):
            return engine.connect() if library == "Connection" else sqlite3.connect(engine.url.database)
        url = request.getfixturevalue("url")
        if library == "AsyncSession":
            return AsyncSession(create_async_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=sa.NullPool))
        return await resolve({"psycopg": psycopg.connect, "asyncpg": asyncpg.connect}.get(library, psycopg.AsyncConnection.connect)(url))

    async def act(db, actions):
        for action in actions.split():
            if library == "asyncpg":
                await db.execute(("" if db.is_in_transaction() else "BEGIN;") + SQL.get(action, action))
            elif action in SQL:
                await resolve(db.execute(sa.text(SQL[action]) if library[0].isupper() else SQL[action]))
            else:
                await resolve(getattr(db, action)())

    async def play(before, inside, *, is_step=True):
        async def handle(job):
            db = job.state.db = await connect()
            try:
                await act(db, before)
                if is_step:
                    await job.step("book", lambda: act(db, inside))
                elif job.checkpoint is None:
                    await act(db, inside)
                    await job.save_checkpoint({"position": 1})
            finally:
                await resolve(db.close())

        return is_saved(await perform(handle))

    assert [(before, inside, await play(before, inside)) for before, inside, _ in CASES] == CASES
    assert [await play("", inside, is_step=False) for inside in ("write", "read", "write commit read")] == [False, True, True]


ORM = {
    "add": lambda session: session.add(Invoice()),
    "change": lambda session: setattr(invoice := session.get(Invoice, 1), "cents", invoice.cents + 1),
    "delete": lambda session: session.delete(session.get(Invoice, 1)),
    "query": lambda session: session.scalars(sa.select(Invoice)).all(),
    "commit": Session.commit,
}


@pytest.mark.parametrize("is_on_state", [True, False])
@pytest.mark.parametrize(
    ("before", "inside", "expected"),
    [
        *(("", inside, False) for inside in ("add", "change", "delete", "add query", "change query", "add commit change")),
        ("", "add commit query", True),
        ("change", "query", True),
        ("add", "query", True),
        ("add", "", True),
    ],
)
async def test_a_step_is_saved_unless_it_leaves_an_object_uncommitted(engine, is_on_state, before, inside, expected):
    def handle(job):
        with Session(engine) as session:
            if is_on_state:
                job.state.db = session
            for action in before.split():
                ORM[action](session)
            job.step_blocking("book", lambda: [ORM[action](session) for action in inside.split()] and None)

    assert is_saved(await perform(handle)) == expected


async def test_a_step_does_not_answer_for_the_transaction_of_a_parallel_one(engine):
    has_written, has_mailed = asyncio.Event(), asyncio.Event()

    async def handle(job):
        async def book():
            session.add(Invoice())
            session.flush()
            has_written.set()
            await has_mailed.wait()

        async def mail():
            await job.step("mail", has_written.wait)
            has_mailed.set()

        with Session(engine) as session:
            job.state.db = session
            await asyncio.gather(mail(), job.step("book", book))

    end = await perform(handle)
    assert end.job.checkpoint == {"steps": {"mail": True}} and "step 'book' was not saved" in end.error["message"]


@pytest.mark.parametrize("setup", ["autocommit", "a test's outer transaction"])
async def test_a_commit_that_the_connection_does_not_show_counts(engine, setup):
    def handle(job):
        with engine.connect() as connection:
            if setup == "autocommit":
                connection.execution_options(isolation_level="AUTOCOMMIT")
                return job.step_blocking("book", lambda: connection.execute(sa.text(SQL["write"])).rowcount)
            with connection.begin(), Session(connection) as session:
                return job.step_blocking("book", lambda: session.add(Invoice()) or session.commit())

    assert is_saved(await perform(handle))


def test_a_function_that_is_called_in_place_may_use_its_callers_transaction(engine):
    with Session(engine) as session:
        assert current_job(or_local=True).step_blocking("book", lambda: session.add(Invoice()) or 1) == 1


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("/* tag */ -- note\n update t set a = 1", True),
        ("WITH gone AS (DELETE FROM t RETURNING id) SELECT * FROM gone", True),
        ("WITH ids AS (SELECT 1) UPDATE t SET a = 1", True),
        ("WITH ids AS (SELECT 1 FROM t FOR UPDATE) SELECT * FROM ids FOR UPDATE", False),
        ("SELECT 'INSERT INTO t' FOR UPDATE", False),
        ("", False),
    ],
)
def test_only_a_statement_that_changes_rows_is_a_write(statement, expected):
    token = WATCHES.set(Watches())
    assert is_watched_write(statement) == expected
    WATCHES.reset(token)
