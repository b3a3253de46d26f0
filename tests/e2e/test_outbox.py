"""The transactional outbox, against a real PostgreSQL server and real nodes."""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import random
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from operator import attrgetter
from pathlib import Path
from threading import Event
from types import SimpleNamespace

import psycopg
import pytest
import sqlalchemy as sa
from http_calls import wait_until
from psycopg.rows import dict_row
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from structlog.testing import capture_logs

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.links import free_ports
from tests.harness.pages import ROOT, all_blocks_of
from tests.harness.postgres import PostgresServer, postgres_server
from tests.harness.process import MakeNode, NodeProcess, size, without_main
from tests.harness.relay import run_relay
from wheelsched.client import Client, NewJob
from wheelsched.core.errors import Forbidden, QuotaExceeded, Unavailable, WheelschedError
from wheelsched.engine.quotas import count_due
from wheelsched.outbox import Outbox, Relay, deadlines
from wheelsched.outbox.psycopg import CREATE_TABLE
from wheelsched.outbox.storage import PendingRow
from wheelsched.testing import SyncTestNode

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def postgres() -> Iterator[PostgresServer]:
    with postgres_server() as server:
        yield server


@pytest.fixture
def url(postgres: PostgresServer) -> str:
    return postgres.url(postgres.create_database())


@pytest.fixture
def client(node: NodeProcess) -> Iterator[Client]:
    with Client(node.url) as client:
        yield client


@pytest.fixture
def engine(url: str) -> Iterator[sa.Engine]:
    engine = sa.create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    yield engine
    engine.dispose()


@pytest.fixture(params=["psycopg", "sqlalchemy", "sqlalchemy-async"])
def outbox(request: pytest.FixtureRequest, url: str, engine: sa.Engine) -> Outbox:
    """An outbox whose relay uses each of the libraries."""
    async_engine = create_async_engine(url.replace("postgresql:", "postgresql+asyncpg:"))
    outbox = Outbox({"psycopg": url, "sqlalchemy": engine, "sqlalchemy-async": async_engine}[request.param])
    outbox.create_table()
    outbox.create_table()
    return outbox


def commit(url: str, outbox: Outbox, *jobs: NewJob) -> None:
    with psycopg.connect(url) as connection:
        outbox.add(connection, *jobs)


def scalar(url: str, query: str) -> object:
    with psycopg.connect(url) as connection:
        return connection.execute(query).fetchall()[0][0]


def payloads(client: Client, queue: str = "ship") -> list[object]:
    return sorted(job.payload for job in client.jobs.iterate(queue=queue))


async def test_every_kind_of_connection_adds_jobs_to_its_own_transaction(url: str, engine: sa.Engine, client: Client) -> None:
    outbox = Outbox(lambda: psycopg.connect(url, row_factory=dict_row))
    outbox.create_table()
    async_engine = create_async_engine(url.replace("postgresql:", "postgresql+asyncpg:"))
    for end in ("commit", "rollback"):
        for name, connect in {"a": lambda: psycopg.connect(url), "b": engine.connect, "c": lambda: Session(engine)}.items():
            with connect() as connection:
                outbox.add(connection, NewJob("ship", f"{name} {end}"))
                getattr(connection, end)()
        native = await psycopg.AsyncConnection.connect(url)
        for name, opening in {"d": native, "e": async_engine.connect(), "f": AsyncSession(async_engine)}.items():
            async with opening as connection:
                await outbox.add_async(connection, NewJob("ship", f"{name} {end}"))
                await getattr(connection, end)()
    await async_engine.dispose()
    with psycopg.connect(url) as connection:
        cursor = connection.execute("SELECT 7")
        outbox.add(cursor, NewJob("ship", "g commit"))
        assert cursor.fetchall() == [(7,)]
    assert payloads(client) == []
    assert Relay(outbox, client).flush() == 7
    assert payloads(client) == [f"{name} commit" for name in "abcdefg"]
    assert scalar(url, "SELECT count(*) FROM wheelsched_outbox") == 0


def test_a_job_keeps_its_options_and_its_delay_counts_from_the_transaction(url: str, outbox: Outbox, client: Client) -> None:
    payload = {"text": "nul \0, half \ud800, 100% {x}", "big": 2**70, "blob": "x" * 300_000}
    before = datetime.now(UTC)
    commit(url, outbox, NewJob("ship", payload, delay_s=3600, priority="bulk", window_s=60, labels={"a": "b"}, retry={"max_attempts": 2}))
    after = datetime.now(UTC)
    Relay(outbox, client).flush()
    (job,) = (client.jobs.get(listed.job_id) for listed in client.jobs.list(queue="ship"))
    assert (job.payload, job.priority, job.labels, job.retry["max_attempts"]) == (payload, "bulk", {"a": "b"}, 2)
    assert job.timing["window_s"] == 60
    assert before <= job.run_at - timedelta(hours=1) <= after + timedelta(milliseconds=1)


def test_a_rejected_row_is_kept_with_its_error_and_blocks_nothing(url: str, outbox: Outbox, client: Client) -> None:
    with psycopg.connect(url) as connection:
        for mistake in ('"run_at":"2999-01-01T00:00:00Z"', '"priority":"urgent"', '"retry":{"max_attempts":0}'):
            connection.execute("INSERT INTO wheelsched_outbox (idempotency_key, body) VALUES ('k', %s)", [f'{{"queue":"ship",{mistake}}}'])
    commit(url, outbox, NewJob("ship", 1))
    with psycopg.connect(url) as connection:
        for body in ("{", '{"queue": "ship", "payload": ' + "[" * 200 + "]" * 200 + "}"):
            connection.execute("INSERT INTO wheelsched_outbox (idempotency_key, body) VALUES ('k', %s)", [body])
    commit(url, outbox, NewJob("ship", 2))
    relay = Relay(outbox, client, batch_size=3)
    assert (relay.flush(), relay.flush(), payloads(client)) == (2, 0, [1, 2])
    rejected = outbox.rejected()
    assert [row.error.partition(":")[0] for row in rejected] == ["run-at-too-far", *["invalid-request"] * 4]
    assert "max_attempts" in rejected[2].error and '"max_attempts":0' in rejected[2].body

    with psycopg.connect(url) as connection:
        connection.execute("""UPDATE wheelsched_outbox SET body = '{"queue": "ship", "payload": 3}' WHERE id = %s""", [rejected[0].id])
    assert (outbox.retry_rejected([]), outbox.retry_rejected([rejected[0].id]), relay.flush()) == (0, 1, 1)
    assert (outbox.retry_rejected(), relay.flush(), len(outbox.rejected())) == (4, 0, 4)
    assert payloads(client) == [1, 2, 3]


def test_a_relay_skips_locked_rows_and_those_behind_them_with_the_same_key(url: str, outbox: Outbox, client: Client) -> None:
    commit(
        url, outbox, *(NewJob("ship", number, job_key="k", on_conflict="replace") for number in (1, 2, 3)), NewJob("ship", 4, job_key="j")
    )
    with psycopg.connect(url) as other_relay:
        other_relay.execute("SELECT FROM wheelsched_outbox WHERE id = 1 FOR UPDATE")
        assert (Relay(outbox, client).flush(), payloads(client)) == (1, [4])
    assert (Relay(outbox, client).flush(), payloads(client)) == (3, [1, 2, 3, 4])
    assert [job.payload for job in client.jobs.list(queue="ship", job_key="k")] == [3]


# Each of the first 20 deletions adds a row, as a busy application would.
STREAM = """
CREATE TABLE deleted (position serial, id bigint);
CREATE FUNCTION replenish() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO deleted (id) VALUES (OLD.id);
    INSERT INTO wheelsched_outbox (idempotency_key, body) SELECT 'after-' || OLD.id, '{"queue": "stream"}' WHERE OLD.id <= 20;
    RETURN NULL;
END $$;
CREATE TRIGGER replenish AFTER DELETE ON wheelsched_outbox FOR EACH ROW EXECUTE FUNCTION replenish();
"""


def test_a_stream_of_new_rows_does_not_starve_a_row_that_was_skipped(url: str, client: Client) -> None:
    outbox = Outbox(url)
    outbox.create_table()
    with psycopg.connect(url) as connection:
        connection.execute(STREAM)
    commit(url, outbox, NewJob("ship", 1, job_key="k"), NewJob("ship", 2, job_key="k"), NewJob("stream"))
    assert Relay(outbox, client).flush() == 23
    assert scalar(url, "SELECT position FROM deleted WHERE id = 2") <= 5


@pytest.fixture
def admin(tmp_path: Path, make_node: MakeNode) -> Iterator[tuple[str, Client]]:
    """The URL of a node that needs tokens, and its administrator's client."""
    (tmp_path / "token").write_text(token := "wst_" + "a" * 43)
    node = make_node(settings={"auth.mode": "token", "auth.admin_token_file": tmp_path / "token"})
    node.start()
    with Client(node.url, token=token) as client:
        yield node.url, client


def test_a_row_that_a_relays_token_may_not_send_waits_for_another_relay(url: str, admin: tuple[str, Client]) -> None:
    node_url, full = admin
    outbox = Outbox(url)
    outbox.create_table()
    keyed = [NewJob("pdf", number, job_key="k", on_conflict="replace", delay_s=600) for number in (7, 8)]
    commit(url, outbox, *(NewJob("pdf", number) for number in range(5)), *keyed, NewJob("ship", 1), NewJob("ship", 2, job_key="k"))
    for options in ({"scopes": ["read"]}, {"scopes": ["produce"], "queues": ["ship"]}):
        with Client(node_url, token=full.tokens.create(options["scopes"][0], **options).token) as client, pytest.raises(Forbidden):
            Relay(outbox, client, batch_size=2).flush()
    assert (payloads(full), payloads(full, "pdf"), outbox.rejected()) == ([1, 2], [], [])
    assert Relay(outbox, full).flush() == 7
    assert [job.payload for job in full.jobs.iterate(queue="pdf", status="SCHEDULED") if job.job_key] == [8]


def test_forbidden_rows_neither_slow_a_relay_down_nor_make_it_unready(
    url: str, admin: tuple[str, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    node_url, full = admin
    outbox, clock, waits, sent = Outbox(url), [0.0], [], []
    outbox.create_table()
    commit(url, outbox, NewJob("pdf"))
    monkeypatch.setattr("wheelsched.outbox.relay.time", SimpleNamespace(monotonic=lambda: clock[0], time_ns=time.time_ns))

    def between_rounds(wait_s: float) -> None:
        clock[0] += 5
        waits.append((wait_s, relay._readiness_problem()))
        commit(url, outbox, NewJob("ship", len(waits))) if len(waits) < 9 else relay.stop()

    with Client(node_url, token=full.tokens.create("ship", scopes=["produce"], queues=["ship"]).token) as client, capture_logs() as logs:
        relay = Relay(outbox, client)
        send = relay._send
        monkeypatch.setattr(relay, "_send", lambda rows: sent.extend(row.id for row in rows) or send(rows))
        monkeypatch.setattr(relay._stopping, "wait", between_rounds)
        relay.run()
    assert waits == [(0.2, None)] * 9 and payloads(full) == list(range(1, 9))
    assert sent.count(1) == [log["event"] for log in logs].count("outbox_rows_forbidden") == 3


def test_the_worker_command_relays_from_a_url_to_its_own_node_without_an_application(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command and the trigger are those of the TypeScript guide."""
    blocks = list(all_blocks_of(ROOT / "docs/guides/typescript.md"))
    (trigger,) = [block.text for block in blocks if "INSERT INTO wheelsched_outbox" in block.text]
    (command,) = [line for block in blocks for line in block.text.splitlines() if line.startswith("wheelsched worker --outbox")]
    Outbox(url).create_table()
    with psycopg.connect(url) as connection:
        connection.execute("CREATE TABLE users (email text);" + trigger)
    monkeypatch.delenv("WHEELSCHED_URL", raising=False)
    variables = os.environ | {"DATABASE_URL": url, "WHEELSCHED_DATA_DIR": str(tmp_path / "jobs")}
    shell = ["sh", "-c", f'exec "$0" -m {command}', sys.executable]
    with subprocess.Popen(shell, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert any(line.startswith("relaying the outbox") for line in worker.stdout)
            for email, end in (("eve", "rollback"), ("ada", "commit")):
                with psycopg.connect(url) as connection:
                    connection.execute("INSERT INTO users VALUES (%s)", [email])
                    getattr(connection, end)()
            wait_until(lambda: scalar(url, "SELECT count(*) FROM wheelsched_outbox") == 0, timeout_s=120)
            with Client(data_dir=tmp_path / "jobs") as client:
                assert payloads(client, "mail") == [{"to": "ada"}]
        finally:
            worker.terminate()
    assert worker.returncode == 0


def test_rows_over_a_quota_wait_and_hold_up_no_others(url: str, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    outbox = Outbox(url)
    outbox.create_table()
    commit(url, outbox, *(NewJob("full") for _ in range(5)), *(NewJob("ship", number) for number in range(5)))
    relay = Relay(outbox, client, batch_size=2)
    send = relay._send

    def send_with_quota(rows: list[PendingRow]) -> list[Exception | None]:
        return [QuotaExceeded("full") if "full" in row.body else send([row])[0] for row in rows]

    with monkeypatch.context() as patch, pytest.raises(QuotaExceeded):
        patch.setattr(relay, "_send", send_with_quota)
        relay.flush()
    assert (payloads(client), outbox.rejected(), relay.flush()) == ([0, 1, 2, 3, 4], [], 5)


def test_rows_wait_while_the_server_is_unreachable(url: str, outbox: Outbox, client: Client) -> None:
    commit(url, outbox, NewJob("ship", 1))
    with pytest.raises(Unavailable):
        Relay(outbox, Client(f"http://127.0.0.1:{free_ports(1)[0]}", retries=0)).flush()
    assert (outbox.rejected(), Relay(outbox, client).flush()) == ([], 1)


def test_a_running_relay_survives_a_database_restart(postgres: PostgresServer, url: str, outbox: Outbox, client: Client) -> None:
    with Relay(outbox, client, poll_s=0.02, lease_s=1).running():
        commit(url, outbox, NewJob("ship", 1))
        wait_until(lambda: payloads(client) == [1], timeout_s=120)
        postgres.restart()
        commit(url, outbox, NewJob("ship", 2))
        wait_until(lambda: payloads(client) == [1, 2], timeout_s=120)


def test_the_outbox_works_on_sqlite_with_a_table_from_the_applications_metadata(tmp_path: Path, client: Client) -> None:
    engine, metadata = sa.create_engine(f"sqlite:///{tmp_path}/db"), sa.MetaData()
    outbox = Outbox(engine, table="jobs_out")
    outbox.define_table(metadata)
    metadata.create_all(engine)
    with engine.begin() as connection:
        outbox.add(connection, NewJob("ship", 1), NewJob("ship", 2))
    assert (Relay(outbox, client).flush(), payloads(client)) == (2, [1, 2])
    engine.dispose()


def test_mistakes_are_reported_before_anything_is_written() -> None:
    engine = sa.create_engine("sqlite://")
    outbox, session = Outbox(engine), Session(engine)
    for job, message in [
        (NewJob("no spaces"), "queue .no spaces."),
        (NewJob("ship", delay_s=-1), "delay_s -1"),
        (NewJob("ship", "x" * 2**20), "put_blob"),
        (NewJob("ship", idempotency_key=""), "idempotency_key"),
        ({"queue": "ship"}, "task.new"),
    ]:
        with pytest.raises((ValueError, TypeError), match=message):
            outbox.add(session, job)
    with pytest.raises(TypeError, match=r"await outbox\.add_async"):
        outbox.add(AsyncSession(), NewJob("ship"))
    with pytest.raises(TypeError, match=r"use outbox\.add\("):
        asyncio.run(outbox.add_async(session, NewJob("ship")))
    with pytest.raises(TypeError, match="has the transaction"):
        outbox.add(engine, NewJob("ship"))
    with pytest.raises(ValueError, match="not a valid name"):
        Outbox(engine, table='x"; --')
    with pytest.raises(ValueError, match="create_engine") as raised:
        Outbox("postgresql+psycopg://ada:secret@localhost/db")
    assert "secret" not in str(raised.value)


BLOB = "blob_" + "0" * 32
CALL = {"type": "http", "url": "http://127.0.0.1:9/"}
FAR = datetime.now(UTC) + timedelta(days=300)
VALID_OPTIONS = [
    {"job_key": "é" * 255, "on_conflict": "keep", "priority": "bulk", "labels": {"a": "b"}, "start_deadline_s": 5, "timeout_s": 0.1},
    {"retry": {"max_attempts": 100, "max_backoff_s": timedelta(hours=1)}, "payload": {"a": [1.5, None]}},
    {"target": {**CALL, "body": "text", "headers": {"X-A": "b"}, "retry_on": [404]}},
    {"tasks": {"a": {}, "b": {"after": ["a"], "when": "failed", "queue": "other", "payload": None}}},
]
INVALID_OPTIONS = [
    *({"job_key": key} for key in (7, "", "a\n", "x" * 256)),
    *({"labels": labels} for labels in ({"a": 1}, {"": "b"}, {"a": "x" * 256}, {str(n): "" for n in range(17)})),
    *({"retry": retry} for retry in ({"max_attempts": 0}, {"max_attempts": "all"}, {"tries": 1})),
    *({"run_at": at} for at in ("tomorrow", "2027-01-01T00:00:00", FAR + timedelta(days=100))),
    *({"target": target} for target in ({"type": "http"}, {**CALL, "url": "ftp://a"}, {**CALL, "headers": {"Host": "a"}})),
    *({"tasks": {"a": task}} for task in ({"after": ["a"]}, {"after": ["c"]}, {"when": "failed"}, {"queue": "!"}, {"timeout_s": 0})),
    *(
        {"tasks": tasks}
        for tasks in ({}, {"no spaces": {}}, {"a": {"after": ["b"]}, "b": {"after": ["a"]}}, {"a": {}, "b": {"after": ["a", "a"]}})
    ),
    {"tasks": {"a": {}}, "timeout_s": 5},
    {"on_conflict": "keep"},
    {"job_key": "k", "on_conflict": "ignore"},
    {"priority": "urgent"},
    {"timeout_s": 0},
    {"window_s": 10**6},
    {"start_deadline_s": -1},
    {"payload_ref": "mine"},
    {"payload_ref": BLOB, "payload": 1},
    {"target": {**CALL, "body": "text"}, "payload": 1},
]


def test_the_outbox_rejects_the_jobs_that_the_server_rejects_and_makes_the_same_of_the_rest(tmp_path: Path, client: Client) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/db", poolclass=sa.NullPool)
    outbox = Outbox(engine)
    outbox.create_table()
    for options in INVALID_OPTIONS:
        with pytest.raises(WheelschedError):
            client.jobs.create("direct", **options)
        with engine.begin() as connection, pytest.raises(ValueError):
            outbox.add(connection, NewJob("ship", **options))
    fields = attrgetter("fire_at", "payload", "priority", "labels", "retry", "timeout_s", "start_deadline_s", "target", "job_key", "tasks")
    for number, options in enumerate(VALID_OPTIONS):
        with engine.begin() as connection:
            outbox.add(connection, NewJob(f"ship{number}", run_at=FAR, **options))
        assert Relay(outbox, client).flush() == 1
        (relayed,), direct = client.jobs.list(queue=f"ship{number}"), client.jobs.create("direct", run_at=FAR, **options)
        assert fields(client.jobs.get(relayed.job_id)) == fields(client.jobs.get(direct.job_id))


def test_the_sdk_imports_no_database_library_unless_asked() -> None:
    code = "import sys, wheelsched.outbox, wheelsched.worker; print({'django', 'psycopg', 'sqlalchemy'} & set(sys.modules))"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "set()\n"


# Holds a relay between creating jobs and committing, where a kill does the most harm. A sequence does not roll back, so `deletes` counts
# how often rows were sent successfully.
SLOW_DELETES = """
CREATE TABLE orders (id int PRIMARY KEY);
CREATE SEQUENCE deletes;
CREATE FUNCTION count_delete() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM nextval('deletes'); RETURN NULL; END $$;
CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.1); RETURN NULL; END $$;
CREATE TRIGGER count_delete AFTER DELETE ON wheelsched_outbox FOR EACH ROW EXECUTE FUNCTION count_delete();
CREATE TRIGGER linger AFTER DELETE ON wheelsched_outbox FOR EACH STATEMENT EXECUTE FUNCTION linger();
"""
SENT_AGAIN = """
SELECT (SELECT last_value FROM deletes) - (SELECT count(*) FROM orders) + (SELECT count(*) FROM wheelsched_outbox)
"""


@pytest.mark.slow
def test_with_nodes_and_relays_killed_each_committed_row_makes_exactly_one_job(tmp_path: Path, url: str) -> None:
    outbox, rng, done = Outbox(url), random.Random(6), Event()
    outbox.create_table()
    with psycopg.connect(url) as connection:
        connection.execute(SLOW_DELETES)

    def produce() -> int:
        choices, order = random.Random(7), 0
        with psycopg.connect(url) as connection:
            while not done.wait(0.01):
                order += 1
                connection.execute("INSERT INTO orders VALUES (%s)", [order])
                outbox.add(connection, NewJob("ship", order, delay_s=choices.choice([None, 3600])))
                connection.commit() if choices.random() < 0.7 else connection.rollback()
        return order

    def start_relay(library: str) -> multiprocessing.Process:
        relay = multiprocessing.get_context("forkserver").Process(target=run_relay, args=(library, url, urls), daemon=True)
        with without_main():
            relay.start()
        return relay

    def is_deleting(library: str) -> bool:
        return scalar(url, f"SELECT count(*) FROM pg_stat_activity WHERE application_name = '{library}' AND wait_event = 'PgSleep'") > 0

    cluster, relays = ClusterProcesses(tmp_path), {}
    with ThreadPoolExecutor(1) as pool:
        try:
            cluster.start()
            urls = [node.url for node in cluster.nodes.values()]
            relays = {library: start_relay(library) for library in ("psycopg", "sqlalchemy")}
            producing = pool.submit(produce)
            for _ in range(size("E2E_OUTBOX_ROUNDS", 3)):
                node = cluster.nodes[rng.choice(cluster.names)]
                time.sleep(rng.random() * 0.3)
                node.kill()
                node.start()
                for library in relays:
                    wait_until(lambda library=library: is_deleting(library), timeout_s=120)
                    time.sleep(rng.choice([0, 0, rng.random() * 0.3]))
                    relays[library].kill()
                    relays[library].join()
                    relays[library] = start_relay(library)
            done.set()
            attempted = producing.result()
            wait_until(lambda: scalar(url, "SELECT count(*) FROM wheelsched_outbox") == 0, timeout_s=120, every_s=0.1)
            cluster.wait_ready()
            with Client(urls, retries=20) as client:
                jobs = Counter(job.payload for job in client.jobs.iterate(queue="ship"))
        finally:
            done.set()
            for relay in relays.values():
                relay.kill()
                relay.join()
            cluster.kill()
    committed = scalar(url, "SELECT array_agg(id) FROM orders")
    print(f"{len(committed)} committed, {attempted - len(committed)} rolled back, {scalar(url, SENT_AGAIN)} sent again after a kill")
    assert 0 < len(committed) < attempted
    assert jobs == Counter(committed)


@contextmanager
def frozen_backends(url: str) -> Iterator[None]:
    """Stop the server's processes for all other connections to this database, each between two transactions."""
    others = "SELECT pid, state FROM pg_stat_activity WHERE datname = current_database() AND usename = 'tests' AND pid <> pg_backend_pid()"
    with psycopg.connect(url, autocommit=True) as connection:
        while True:
            with ExitStack() as resume:
                for pid, _ in connection.execute(others).fetchall():
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGSTOP)
                        resume.callback(os.kill, pid, signal.SIGCONT)
                if {state for _, state in connection.execute(others)} == {"idle"}:
                    yield
                    return


@contextmanager
def database_proxy(postgres: PostgresServer, url: str) -> Iterator[tuple[str, list[bytes]]]:
    """Yield a proxy's URL and a list. Once a message contains the list's text, the connections that are open stay silent for good."""
    triggers: list[bytes] = []
    peers: dict[socket.socket, socket.socket] = {}
    stopping = Event()

    def forward() -> None:
        while not stopping.is_set():
            for ready in select.select([listener, *peers], [], [], 0.05)[0][:1]:
                if ready is listener:
                    near, far = sockets.enter_context(listener.accept()[0]), sockets.enter_context(socket.socket(socket.AF_UNIX))
                    far.connect(f"{postgres.directory}/.s.PGSQL.5432")
                    peers.update({near: far, far: near})
                elif not (data := ready.recv(65_536)):
                    peers.pop(peers.pop(ready)).close()
                elif triggers and triggers[0] in data:
                    triggers.clear()
                    peers.clear()
                else:
                    peers[ready].sendall(data)

    with ExitStack() as sockets, socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        thread.submit(forward)
        try:
            yield f"{url.partition('?')[0]}?host=127.0.0.1&port={listener.getsockname()[1]}", triggers
        finally:
            stopping.set()


def test_a_relay_warns_and_reconnects_if_its_backend_is_frozen(
    url: str, outbox: Outbox, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deadlines, "TRANSACTION_S_MAX", 1)
    commit(url, outbox, NewJob("ship", 1))
    with capture_logs() as events, Relay(outbox, client, lease_s=1).running():
        wait_until(lambda: scalar(url, "SELECT count(*) FROM wheelsched_outbox") == 0, timeout_s=60)
        with frozen_backends(url):
            commit(url, outbox, NewJob("ship", 2))
            wait_until(lambda: payloads(client) == [1, 2], timeout_s=60)
    assert any(event["event"] == "outbox_relay_failed" and "did not respond" in event["error"] for event in events)


@pytest.mark.parametrize(
    ("library", "statement", "timeout_s"),
    [
        ("psycopg", b"DELETE", 1),
        ("sqlalchemy", b"FOR UPDATE", 1),
        pytest.param("sqlalchemy", b"SET leased", 20, marks=pytest.mark.soak),  # The rows are locked, and the timeouts are the real ones.
    ],
)
def test_a_relay_loses_no_row_behind_a_proxy_that_goes_silent(
    postgres: PostgresServer, url: str, client: Client, monkeypatch: pytest.MonkeyPatch, library: str, statement: bytes, timeout_s: int
) -> None:
    monkeypatch.setattr(deadlines, "TRANSACTION_S_MAX", timeout_s)
    monkeypatch.setattr(deadlines, "ABANDONED_MAX", 4)
    with database_proxy(postgres, url) as (proxied, triggers):
        engine = sa.create_engine(proxied.replace("postgresql:", "postgresql+psycopg:"), pool_pre_ping=True)
        idle = [engine.raw_connection() for _ in range(5)]
        drivers = [connection.driver_connection for connection in idle]
        for connection in idle:
            connection.close()
        outbox = Outbox(proxied if library == "psycopg" else engine)
        outbox.create_table()
        commit(url, outbox, *(NewJob("ship", number) for number in range(5)))
        triggers.append(statement)
        with capture_logs() as events, Relay(outbox, client, lease_s=timeout_s / 2).running():
            wait_until(lambda: scalar(url, "SELECT count(*) FROM wheelsched_outbox") == 0, timeout_s=60, every_s=0.2)
        engine.dispose()
    wait_until(lambda: "wheelsched database" not in [thread.name for thread in threading.enumerate()], timeout_s=60)
    for driver in drivers:
        driver.close()
    assert payloads(client) == [0, 1, 2, 3, 4] and "outbox_relay_failed" in [event["event"] for event in events]


def test_creating_the_table_again_does_not_wait_for_an_open_transaction(url: str, outbox: Outbox) -> None:
    with ThreadPoolExecutor(1) as thread, psycopg.connect(url) as connection:
        outbox.add(connection, NewJob("ship"))
        assert thread.submit(outbox.create_table).exception(40) is None


def test_processes_can_create_the_table_at_the_same_time(url: str, outbox: Outbox) -> None:
    scalar(url, "SELECT 1; DROP TABLE wheelsched_outbox")
    with ThreadPoolExecutor(3) as threads, psycopg.connect(url) as winner:
        winner.execute(CREATE_TABLE.format(table=outbox.table, name=outbox.table))
        losers = [threads.submit(outbox.create_table) for _ in range(3)]
        wait_until(lambda: scalar(url, "SELECT count(*) FROM pg_locks WHERE NOT granted") == 3, timeout_s=60)
    assert [loser.exception() for loser in losers] == [None] * 3


def test_a_backlog_waits_for_the_next_minute_unless_its_own_minute_is_full(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wheelsched.engine.jobs.count_due", lambda context, tenant, at_ms, *_, **__: count_due(context, tenant, at_ms, 11))
    outbox = Outbox(url)
    outbox.create_table()
    with SyncTestNode(start="2027-01-01T00:00:00Z", settings={"cluster": {"group_count": 1}}) as node:
        node.client.tenants.put("default", max_due_per_minute=20_000)
        commit(url, outbox, *(NewJob("ship", number, delay_s=number % 2) for number in range(20)), *[NewJob("later", delay_s=3600)] * 12)
        with pytest.raises(QuotaExceeded):
            Relay(outbox, node.client).flush()
        node.client.advance_clock(by_s=60)
        Relay(outbox, node.client).flush()
        assert payloads(node.client) == list(range(20)) and ["later" in row.body for row in outbox.rejected()] == [True]


def test_a_child_is_rejected_because_its_parent_would_not_wait_for_it(url: str) -> None:
    with pytest.raises(ValueError, match="parent would not wait"):
        commit(url, Outbox(url), NewJob("pages", parent="job_" + "0" * 32))


def test_a_row_from_the_manuals_sql_keeps_its_order_among_pythons_rows(url: str, client: Client) -> None:
    (insert,) = [block.text for block in all_blocks_of(ROOT / "docs/guides/outbox.md") if block.text.startswith("INSERT")]
    keys = ["ada", 'a "quoted" \\ / <&> é \u2028 \N{ROCKET}', None]
    outbox = Outbox(url)
    outbox.create_table()
    with psycopg.connect(url) as connection:
        for key in keys:
            options = {"delay_s": 600, "job_key": key, "on_conflict": key and "replace"}
            for queue, producers in {"sql-last": ("python", "sql"), "python-last": ("sql", "python")}.items():
                for producer in producers:
                    if producer == "python":
                        outbox.add(connection, NewJob(queue, producer, **options))
                    else:
                        psycopg.RawCursor(connection).execute(insert, [json.dumps({"queue": queue, "payload": producer, **options})])
    assert scalar(url, "SELECT count(DISTINCT ordering_key) FROM wheelsched_outbox") == 4
    assert Relay(outbox, client).flush() == 12
    for last in ("sql", "python"):
        assert [job.payload for job in client.jobs.iterate(queue=f"{last}-last", status="SCHEDULED") if job.job_key] == [last] * 2

    with psycopg.connect(url) as connection:
        body = '{"queue": "ship", "job_key": "ada"}'
        connection.execute("INSERT INTO wheelsched_outbox (idempotency_key, body) VALUES ('a', %s), ('b', %s)", [body, '{"queue": "ship"}'])
    assert Relay(outbox, client).flush() == 1
    assert [(row.body, "no ordering_key" in row.error) for row in outbox.rejected()] == [(body, True)]
