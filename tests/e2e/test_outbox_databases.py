"""The outbox on each database that it supports: real PostgreSQL, PgBouncer, MariaDB and SQLite."""

from __future__ import annotations

import json
import random
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest
import sqlalchemy as sa
from http_calls import wait_until
from sqlalchemy.orm import Session

from tests.harness.databases import mariadb_server, pgbouncer_server
from tests.harness.postgres import postgres_server
from wheelsched.client import Client, NewJob
from wheelsched.core.errors import QuotaExceeded
from wheelsched.outbox import Outbox, Relay
from wheelsched.outbox.psycopg import CREATE_TABLE

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

PROGRAM = Path(__file__).with_name("programs") / "outbox_relays.py"
on_each_database = pytest.mark.parametrize("url", ["postgresql", "mariadb", "sqlite"], indirect=True)


@pytest.fixture(scope="module")
def postgres():
    with postgres_server() as server:
        yield server


@pytest.fixture(scope="module")
def pgbouncer(postgres):
    with pgbouncer_server(postgres) as create_database:
        yield create_database


@pytest.fixture(scope="module")
def mariadb():
    with mariadb_server() as create_database:
        yield create_database


@pytest.fixture
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/db"
    if request.param == "postgresql":
        postgres = request.getfixturevalue("postgres")
        return postgres.url(postgres.create_database())
    return request.getfixturevalue(request.param)()


@pytest.fixture
def engine(url):
    # PostgreSQL starts a process for each direct connection, so those are reused.
    pool = sa.QueuePool if url.endswith("port=5432") else sa.NullPool
    engine = sa.create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=pool)
    if engine.name == "sqlite":  # SQLAlchemy's recipe for real transactions
        sa.event.listen(engine, "connect", lambda connection, _: setattr(connection, "isolation_level", None))
        sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    yield engine
    engine.dispose()


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


def create_outbox(engine, *, migrated=True):
    """Return an outbox whose table is the current one, or the one that earlier releases created."""
    outbox = Outbox(engine)
    if migrated:
        outbox.create_table()
        return outbox
    table = Outbox(engine).define_table(sa.MetaData())
    table.dialect_options["sqlite"]["autoincrement"] = False
    with engine.begin() as connection:
        table.create(connection)
        connection.execute(sa.text("ALTER TABLE wheelsched_outbox DROP COLUMN leased_until_us"))
    return outbox


def commit(engine, outbox, *jobs):
    with engine.begin() as connection:
        outbox.add(connection, *jobs)


def count_rows(engine):
    with engine.connect() as connection:
        return connection.scalar(sa.text("SELECT count(*) FROM wheelsched_outbox"))


def payloads(client):
    return sorted(job.payload for job in client.jobs.iterate(queue="ship"))


def relay_with_pause(outbox, client, action, **options):
    """Return a relay that calls `action` while its first request is in flight, and stops after that batch."""
    relay, actions = Relay(outbox, client, **options), [action]
    send = relay._send

    def send_slowly(rows):
        relay.stop()
        while actions:
            actions.pop()()
        return send(rows)

    relay._send = send_slowly
    return relay


def program(command, url, node, *arguments):
    libraries = ["django"] if command == "migrate" else ["sqlalchemy", "django", *["psycopg"] * url.startswith("postgresql")]
    return [sys.executable, PROGRAM, command, url, node.url, *arguments, *libraries]


@pytest.mark.parametrize(
    ("url", "migrated"),
    [("postgresql", True), ("pgbouncer", True), ("mariadb", True), ("sqlite", True), ("sqlite", False)],
    indirect=["url"],
)
@pytest.mark.parametrize("order_count", [70, pytest.param(200, marks=pytest.mark.soak)])
def test_with_four_relays_killed_at_random_each_committed_row_makes_exactly_one_job(url, engine, node, client, migrated, order_count):
    outbox, rng, committed, last_of_key = create_outbox(engine, migrated=migrated), random.Random(3), [], {}
    with subprocess.Popen(program("kill", url, node), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as relays:
        for order in range(order_count):
            key = rng.choice([None, None, "a", "b", f"own-{order}"])
            with engine.connect() as connection:
                outbox.add(connection, NewJob("ship", order, job_key=key, on_conflict=key and "replace"))
                if order and rng.random() < 0.2:
                    continue
                connection.commit()
            committed.append(order)
            last_of_key[key] = order
            if order % 20 == 0:  # the relays keep pace, and SQLite starts to reuse ids
                wait_until(lambda: count_rows(engine) == 0, timeout_s=120, every_s=0.1)
            time.sleep(0.01)
        wait_until(lambda: count_rows(engine) == 0, timeout_s=120, every_s=0.1)
        kills = json.loads(relays.communicate()[0])
    jobs = payloads(client)
    print(f"{len(committed)} rows committed, {len(jobs)} jobs, relays: {kills}")
    assert Counter(jobs) == Counter(committed)
    assert kills["after_send"] > 0
    for key in "ab":
        assert [job.payload for job in client.jobs.list(queue="ship", job_key=key)] == [last_of_key[key]]


@on_each_database
@pytest.mark.parametrize("row_count", [20_000, pytest.param(100_000, marks=pytest.mark.soak)])
def test_the_cost_of_a_batch_is_the_same_with_1000_and_many_more_waiting_rows(url, node, row_count):
    costs = json.loads(subprocess.run(program("cost", url, node, str(row_count)), stdout=subprocess.PIPE, check=True).stdout)
    print(*(f"{case}: {pair}" for case, pair in costs.items()), sep="\n")
    assert {case: (small, large) for case, (small, large) in costs.items() if not 0 < large <= small * 1.5} == {}


@on_each_database
def test_djangos_table_works_before_and_after_its_migration(url, node, client):
    assert json.loads(subprocess.run(program("migrate", url, node), stdout=subprocess.PIPE, check=True).stdout) == [2, 1, 1]
    assert payloads(client) == [1, 2, 3, 4]


@on_each_database
def test_a_waiting_relay_blocks_no_commit_and_its_rows_are_left_alone(engine, client):
    outbox = create_outbox(engine)
    commit(engine, outbox, NewJob("ship", 1, job_key="k"))

    def meanwhile():
        commit(engine, outbox, NewJob("ship", 2, job_key="k"), NewJob("ship", 3), NewJob("ship", 4, job_key="j"))
        assert (Relay(outbox, client).flush(), payloads(client)) == (2, [3, 4])

    assert relay_with_pause(outbox, client, meanwhile, lease_s=300).flush() == 1
    assert (Relay(outbox, client).flush(), payloads(client)) == (1, [1, 2, 3, 4])


@pytest.mark.parametrize("url", ["postgresql", "mariadb"], indirect=True)
def test_an_open_transaction_of_the_application_does_not_hold_up_a_relay(engine, client):
    outbox = create_outbox(engine)
    commit(engine, outbox, *(NewJob("ship", number) for number in range(30)))
    with ThreadPoolExecutor(1) as pool, engine.connect() as connection:
        outbox.add(connection, NewJob("ship", 30))
        assert pool.submit(Relay(outbox, client).flush).result(40) == 30


@on_each_database
@pytest.mark.parametrize("migrated", [True, False])
def test_a_relay_that_was_overtaken_deletes_no_newer_row(engine, client, migrated):
    outbox = create_outbox(engine, migrated=migrated)
    commit(engine, outbox, NewJob("ship", 1))

    def meanwhile():
        wait_until(Relay(outbox, client).flush, timeout_s=60)
        commit(engine, outbox, NewJob("ship", 2))

    relay_with_pause(outbox, client, meanwhile, lease_s=0.01).flush()
    assert (Relay(outbox, client).flush(), payloads(client)) == (1, [1, 2])


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
def test_a_backlog_under_one_key_delays_no_other_rows(engine, client):
    outbox = create_outbox(engine)
    commit(engine, outbox, *(NewJob("hot", job_key="k") for _ in range(3_000)))
    commit(engine, outbox, NewJob("ship", 0), *(NewJob("ship", number, job_key=str(number)) for number in range(1, 6)))
    with Relay(outbox, client).running():
        wait_until(lambda: len(payloads(client)) == 6, timeout_s=60)
    last = max(job.created_at for job in client.jobs.iterate(queue="ship"))
    assert sum(job.created_at < last for job in client.jobs.iterate(queue="hot")) <= 10


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
def test_a_row_that_fails_for_the_moment_holds_up_its_own_key_only(engine, client):
    outbox = create_outbox(engine)
    commit(engine, outbox, *(NewJob("ship", number, job_key="ab"[number % 2]) for number in range(8)))
    relay = Relay(outbox, client)
    send = relay._send
    relay._send = lambda rows: [QuotaExceeded("full") if json.loads(row.body)["payload"] == 2 else send([row])[0] for row in rows]
    with pytest.raises(QuotaExceeded):
        relay.flush()
    assert payloads(client) == [0, 1, 3, 5, 7]
    assert Relay(outbox, client).flush() == 3


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
def test_a_lease_from_a_clock_that_is_far_ahead_is_ignored(engine, client):
    outbox = create_outbox(engine)
    commit(engine, outbox, NewJob("ship", 1))
    with engine.begin() as connection:
        connection.execute(sa.text(f"UPDATE wheelsched_outbox SET leased_until_us = {int(time.time() + 86_400) * 10**6}"))
    assert Relay(outbox, client).flush() == 1


@pytest.mark.parametrize("url", ["pgbouncer"], indirect=True)
def test_nothing_is_prepared_on_the_server_behind_a_pooler(url, engine, client):
    outbox = Outbox(url)
    outbox.create_table()
    pooled = sa.create_engine(engine.url)
    for relayed in (outbox, Outbox(pooled)):
        for _ in range(8):
            with psycopg.connect(url) as connection:
                outbox.add(connection, NewJob("ship"), NewJob("ship"))
            commit(engine, outbox, NewJob("ship"), NewJob("ship"))
        assert Relay(relayed, client, batch_size=2).flush() == 32
    with psycopg.connect(url) as connection:
        assert connection.execute("SELECT statement FROM pg_prepared_statements").fetchall() == []
    pooled.dispose()


@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
@pytest.mark.parametrize("library", ["psycopg", "sqlalchemy"])
def test_the_table_from_define_table_keeps_its_schema_and_bind(url, engine, client, library):
    outbox, metadata = Outbox(url if library == "psycopg" else engine), sa.MetaData(schema="Shop")
    table = outbox.define_table(metadata)
    with engine.begin() as connection:
        connection.execute(sa.schema.CreateSchema("Shop"))
    outbox.create_table()
    with Session(binds={table: engine}) as session, session.begin():
        outbox.add(session, NewJob("ship", 1))
    with psycopg.connect(url) as connection:
        outbox.add(connection, NewJob("ship", 2))
        assert connection.execute('SELECT count(*) FROM "Shop".wheelsched_outbox').fetchone() == (2,)
    assert (Relay(outbox, client).flush(), payloads(client)) == (2, [1, 2])


def test_a_database_without_an_encoding_works(postgres, client):
    with psycopg.connect(postgres.url("postgres"), autocommit=True) as connection:
        connection.execute("CREATE DATABASE ascii ENCODING 'SQL_ASCII' TEMPLATE template0")
    outbox = Outbox(postgres.url("ascii"))
    outbox.create_table()
    with psycopg.connect(postgres.url("ascii")) as connection:
        outbox.add(connection, NewJob("ship", "Zoë", job_key="k"))
    assert (Relay(outbox, client).flush(), payloads(client)) == (1, ["Zoë"])


TEXT = "\N{LATIN CAPITAL LETTER L WITH STROKE}ukasz \N{THUMBS UP SIGN}"


def use_latin1(engine):
    if engine.name == "mysql":
        with engine.begin() as connection:
            connection.execute(sa.text("ALTER DATABASE CHARACTER SET latin1"))


@pytest.mark.parametrize("url", ["mariadb"], indirect=True)
def test_a_payload_arrives_unchanged_whatever_the_databases_character_set(engine, client):
    use_latin1(engine)
    commit(engine, outbox := create_outbox(engine), NewJob("ship", TEXT))
    assert (Relay(outbox, client).flush(), payloads(client)) == (1, [TEXT])


@pytest.mark.parametrize("url", ["postgresql", "mariadb"], indirect=True)
def test_djangos_relay_commits_without_autocommit_and_its_table_holds_any_text(url, engine, node, client):
    use_latin1(engine)
    printed = subprocess.check_output([sys.executable, PROGRAM, "manual", url, node.url, TEXT])
    assert (json.loads(printed), payloads(client), count_rows(engine)) == (1, [TEXT], 0)


def sqlite_outbox_from_sql(engine, id_column):
    """Create the manual's table with another `id` column, and insert one row with SQL."""
    script = CREATE_TABLE.format(table="wheelsched_outbox", name="wheelsched_outbox").replace("now()", "CURRENT_TIMESTAMP")
    with engine.begin() as connection:
        for statement in script.replace("bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY", id_column).split(";"):
            connection.exec_driver_sql(statement)
        connection.exec_driver_sql("INSERT INTO wheelsched_outbox (idempotency_key, body) VALUES ('by-hand', ?)", ('{"queue": "by-hand"}',))
    return Outbox(engine)


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
def test_the_manuals_table_for_sqlite_is_relayed(engine, client):
    assert Relay(sqlite_outbox_from_sql(engine, "INTEGER PRIMARY KEY AUTOINCREMENT"), client).flush() == 1
    assert len(list(client.jobs.iterate(queue="by-hand"))) == 1


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
def test_a_sqlite_table_that_does_not_number_its_rows_is_an_error(engine, client):
    with pytest.raises(ValueError, match="INTEGER PRIMARY KEY AUTOINCREMENT"):
        Relay(sqlite_outbox_from_sql(engine, "bigint PRIMARY KEY"), client).flush()
