"""Outbox relays in a process of their own, which Django's settings and `fork` both need. `test_outbox_databases.py` runs this program.

Its arguments are a command, the database's URL, the node's URL and the command's own arguments. It prints the result as JSON.
"""

import gc
import json
import logging
import os
import random
import select
import signal
import sys
import time

import sqlalchemy as sa
import structlog

from wheelsched.client import Client, NewJob
from wheelsched.outbox import Outbox, Relay

command, url, node_url, *arguments = sys.argv[1:]
parts = sa.make_url(url.replace("postgresql:", "postgresql+psycopg:"))
dialect = parts.get_backend_name()
engine = sa.create_engine(parts, poolclass=sa.NullPool)
sqlite_steps = 0
structlog.configure(
    logger_factory=structlog.PrintLoggerFactory(sys.stderr), wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING)
)


def count_steps(connection, *_):
    def step():
        global sqlite_steps
        sqlite_steps += 1

    if dialect == "sqlite" and command == "cost":
        connection.set_progress_handler(step, 10)


def set_up_django():
    import django
    import pymysql
    from django.conf import settings
    from django.db.backends.signals import connection_created

    pymysql.install_as_MySQLdb()
    database = {"ENGINE": f"django.db.backends.{dialect.replace('sqlite', 'sqlite3')}", "NAME": parts.database, "USER": parts.username}
    database |= {"HOST": parts.query.get("host") or parts.query.get("unix_socket", ""), "PORT": parts.query.get("port", "")}
    if dialect == "mysql":
        database["OPTIONS"] = {"ssl_disabled": True}
    database["AUTOCOMMIT"] = command != "manual"
    settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["wheelsched.django"], USE_TZ=True)
    django.setup()
    connection_created.connect(lambda connection, **_: count_steps(connection.connection), weak=False)


def open_outbox(library):
    if library == "django":
        from wheelsched.django.outbox import get_outbox

        return get_outbox("default")
    if library == "psycopg":
        return Outbox(url)
    return Outbox(engine if command == "cost" else sa.create_engine(parts))


def kill_relays(*libraries):
    """Keep four relays running, and kill one at random until the input ends. Return how many were killed, and how many after a send."""
    rng, after_send = random.Random(5), 0

    def start():
        library = rng.choice(libraries)
        sends = rng.randint(1, 10) if after_send else 1  # so that even a short run has a crash after a send
        if pid := os.fork():
            return pid
        try:
            relay = Relay(open_outbox(library), Client(node_url), poll_s=0.1, batch_size=5, lease_s=0.3)
            send = relay._send

            def send_and_perhaps_die(rows):
                nonlocal sends
                errors, sends = send(rows), sends - 1
                if not sends:
                    os._exit(7)  # the jobs exist and their rows do too, which is when a crash does the most harm
                return errors

            relay._send = send_and_perhaps_die
            relay.run()
        finally:
            os._exit(1)

    for library in libraries:
        open_outbox(library)  # imports its modules once, instead of in every relay
    gc.freeze()  # makes a fork cheaper
    relays, killed, next_kill = [start() for _ in range(4)], 0, 0.0
    try:
        while not select.select([sys.stdin], [], [], 0.05)[0]:
            if time.monotonic() > next_kill:
                os.kill(rng.choice(relays), signal.SIGKILL)
                next_kill = time.monotonic() + 2 * rng.random()
            for index, pid in enumerate(relays):
                ended, status = os.waitpid(pid, os.WNOHANG)
                if ended:
                    relays[index] = start()
                    assert os.waitstatus_to_exitcode(status) in (7, -signal.SIGKILL)
                    killed, after_send = killed + 1, after_send + os.WIFEXITED(status)
    finally:
        for pid in relays:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    return {"killed": killed, "after_send": after_send}


def work_so_far():
    """Return how many rows and index entries the database has read, or on SQLite how many tens of instructions it has run."""
    if dialect == "sqlite":
        return sqlite_steps
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        if dialect == "mysql":
            counters = connection.execute(sa.text("SHOW GLOBAL STATUS WHERE Variable_name RLIKE '^Handler_(read|icp_attempts)'"))
            return sum(int(value) for _, value in counters)
        others = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        while connection.scalar(sa.text(others)):  # a connection reports its statistics when it closes
            time.sleep(0.01)
        read = "SELECT (SELECT sum(seq_tup_read) FROM pg_stat_user_tables) + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes)"
        return int(connection.scalar(sa.text(read)))


def fill(count, key):
    numbers = {
        "postgresql": f"generate_series(1, {count}) AS numbers (seq)",
        "mysql": f"seq_1_to_{count}",
        "sqlite": f"(WITH RECURSIVE n (seq) AS (SELECT 1 UNION ALL SELECT seq + 1 FROM n LIMIT {count}) SELECT seq FROM n)",
    }[dialect]
    with engine.begin() as connection:
        connection.execute(sa.text("DROP TABLE IF EXISTS wheelsched_outbox"))
    Outbox(engine).create_table()
    with engine.begin() as connection:
        if dialect == "postgresql":
            connection.execute(sa.text("ALTER TABLE wheelsched_outbox SET (autovacuum_enabled = false)"))
        connection.execute(
            sa.text(f"INSERT INTO wheelsched_outbox (idempotency_key, ordering_key, body) SELECT seq, {key}, '' FROM {numbers}")
        )


def cost_of_one_batch(outbox):
    relay = Relay(outbox, Client(node_url), batch_size=50)
    relay._send = lambda rows: relay.stop() or [None] * len(rows)
    before = work_so_far()
    assert relay.flush() > 0
    return work_so_far() - before


def measure_costs(row_count, *libraries):
    """Return the work of one batch with 1,000 and with `row_count` waiting rows, for each library and kind of backlog."""
    costs, outboxes = {}, {library: open_outbox(library) for library in libraries}
    for backlog, key in {
        "no key": "NULL",
        "one key": "'k'",
        "many keys, then none": "CASE WHEN seq <= {count} / 2 THEN seq + 1000000 END",
    }.items():
        for count in (1_000, int(row_count)):
            fill(count, key.format(count=count))
            for statistics in ("stale", "fresh"):
                if statistics == "fresh":
                    with engine.begin() as connection:
                        connection.execute(sa.text(f"ANALYZE {'TABLE' * (dialect == 'mysql')} wheelsched_outbox"))
                for library, outbox in outboxes.items():
                    costs.setdefault(f"{library}, {backlog}, {statistics} statistics", []).append(cost_of_one_batch(outbox))
    return costs


def migrate_django(_library):
    """Relay jobs before and after the second migration, and then a row as a trigger would insert it. Return the three counts."""
    from django.core.management import call_command
    from django.db import connection

    from wheelsched.django import create_on_commit

    def flush():
        return Relay(open_outbox("django"), Client(node_url)).flush()

    call_command("migrate", "wheelsched", "0001", verbosity=0)
    create_on_commit(NewJob("ship", 1), NewJob("ship", 2, job_key="k"))
    counts = [flush()]
    create_on_commit(NewJob("ship", 3))
    call_command("migrate", verbosity=0)
    counts.append(flush())
    with connection.cursor() as cursor:
        cursor.execute("""INSERT INTO wheelsched_outbox (idempotency_key, body) VALUES ('t', '{"queue": "ship", "payload": 4}')""")
    return [*counts, flush()]


def relay_without_autocommit(text):
    """Migrate, and relay a job with the payload `text` in a project whose `AUTOCOMMIT` is off. Return how many jobs that created."""
    from django.core.management import call_command
    from django.db import connection

    from wheelsched.django import create_on_commit

    connection.set_autocommit(True)
    call_command("migrate", verbosity=0)
    connection.close()
    create_on_commit(NewJob("ship", text))
    connection.commit()
    return Relay(open_outbox("django"), Client(node_url)).flush()


sa.event.listen(engine, "connect", count_steps)
set_up_django()
commands = {"kill": kill_relays, "cost": measure_costs, "migrate": migrate_django, "manual": relay_without_autocommit}
print(json.dumps(commands[command](*arguments)))
