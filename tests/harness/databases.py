"""Runs private MariaDB and PgBouncer servers. As in `postgres.py`, each listens only on a Unix socket in a temporary directory."""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pymysql
import pytest

from benchmarks.baselines.postgres import unprivileged
from tests.harness.postgres import START_S_MAX, PostgresServer


def _find(program: str, package: str) -> str:
    found = shutil.which(program, path=os.environ["PATH"] + os.pathsep + "/usr/sbin")
    return found or pytest.skip(f"no {program}; on Debian: apt-get install {package}")


def _directory() -> tempfile.TemporaryDirectory[str]:
    """Return a temporary directory that a server's user can enter, which pytest's own directory is not."""
    return tempfile.TemporaryDirectory(prefix="wheelsched-db-", dir="/tmp" if os.path.isdir("/tmp") else None)


@contextmanager
def _serving(command: list[str], directory: Path, connect: Callable[[], object]) -> Iterator[None]:
    """Run `command` during the block, which starts once `connect` succeeds."""
    with (directory / "log").open("ab") as log:
        process = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log, **unprivileged(directory))
    try:
        give_up = time.monotonic() + START_S_MAX
        while True:
            try:
                connect().close()
                break
            except (psycopg.OperationalError, pymysql.OperationalError):
                assert process.poll() is None and time.monotonic() < give_up, (directory / "log").read_text()
                time.sleep(0.05)
        yield
    finally:
        process.kill()
        process.wait()


@contextmanager
def mariadb_server() -> Iterator[Callable[[], str]]:
    """Run a server during the block, and yield a function that creates a database and returns its SQLAlchemy URL."""
    server, install = _find("mariadbd", "mariadb-server"), _find("mariadb-install-db", "mariadb-server")
    with _directory() as name:
        directory, socket, numbers = Path(name), f"{name}/socket", itertools.count()
        options = ["--no-defaults", f"--datadir={name}/data", f"--tmpdir={name}", "--innodb-log-file-size=32M"]
        options.append("--innodb-flush-log-at-trx-commit=0")
        setup = [install, *options, "--auth-root-authentication-method=normal", "--skip-test-db", "--skip-name-resolve"]
        subprocess.run(setup, cwd=directory, check=True, capture_output=True, **unprivileged(directory))

        def connect() -> pymysql.Connection:
            return pymysql.connect(unix_socket=socket, user="root", ssl_disabled=True)

        def create_database() -> str:
            database = f"db{next(numbers)}"
            with connect() as connection:
                connection.query(f"CREATE DATABASE {database} CHARACTER SET utf8mb4")
            # Otherwise PyMySQL would load the system's certificates for every connection.
            return f"mysql+pymysql://root@localhost/{database}?unix_socket={socket}&ssl_disabled=true"

        with _serving([server, *options, "--skip-networking", f"--socket={socket}"], directory, connect):
            yield create_database


@contextmanager
def pgbouncer_server(postgres: PostgresServer) -> Iterator[Callable[[], str]]:
    """Run a pooler in transaction mode during the block, and yield a function that creates a database and returns its URL there."""
    program = _find("pgbouncer", "pgbouncer")
    with _directory() as name:
        directory = Path(name)
        (directory / "users").write_text('"tests" ""\n')
        (directory / "pgbouncer.ini").write_text(
            f"[databases]\n* = host={postgres.directory} port=5432\n"
            f"[pgbouncer]\nunix_socket_dir = {name}\nlisten_port = 6432\nauth_type = trust\nauth_file = users\n"
            "pool_mode = transaction\ndefault_pool_size = 3\n"
        )

        def url(database: str) -> str:
            return f"postgresql://tests@/{database}?host={name}&port=6432"

        with _serving([program, "pgbouncer.ini"], directory, lambda: psycopg.connect(url("postgres"))):
            yield lambda: url(postgres.create_database())
