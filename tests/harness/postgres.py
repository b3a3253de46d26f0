"""Runs a private PostgreSQL server in a temporary directory. It listens only on a Unix socket there."""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest

from benchmarks.baselines.postgres import binaries, unprivileged

START_S_MAX = 120


class PostgresServer:
    def __init__(self, tools: Path, directory: Path) -> None:
        self._tools, self.directory = tools, directory
        self._as_user = unprivileged(directory)
        self._process: subprocess.Popen[bytes] | None = None
        self._numbers = itertools.count()
        initdb = [tools / "initdb", "-D", "data", "-U", "tests", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync"]
        subprocess.run(initdb, cwd=directory, check=True, capture_output=True, **self._as_user)

    def start(self) -> None:
        command = [self._tools / "postgres", "-D", "data", "-F", "-h", "", "-k", self.directory, "-p", "5432", "-c", "shared_buffers=16MB"]
        with (self.directory / "log").open("ab") as log:
            self._process = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log, **self._as_user)
        give_up = time.monotonic() + START_S_MAX
        while True:
            try:
                return psycopg.connect(self.url("postgres")).close()
            except psycopg.OperationalError:
                assert self._process.poll() is None and time.monotonic() < give_up, (self.directory / "log").read_text()
                time.sleep(0.05)

    def stop(self) -> None:
        """Shut down without waiting for clients, whose connections break."""
        if self._process is not None:
            self._process.send_signal(signal.SIGINT)
            self._process.wait()
            self._process = None

    def restart(self) -> None:
        self.stop()
        self.start()

    def url(self, database: str) -> str:
        return f"postgresql://tests@/{database}?host={self.directory}&port=5432"

    def create_database(self) -> str:
        """Create an empty database and return its name."""
        name = f"db{next(self._numbers)}"
        with psycopg.connect(self.url("postgres"), autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return name


@contextmanager
def postgres_server() -> Iterator[PostgresServer]:
    """Run a server during the block, or skip the test if none is installed."""
    if (tools := binaries()) is None:
        pytest.skip("no PostgreSQL server; on Debian: apt-get install postgresql")
    # The server's user cannot enter pytest's own temporary directory.
    directory = Path(tempfile.mkdtemp(prefix="wheelsched-pg-", dir="/tmp" if os.path.isdir("/tmp") else None))
    try:
        server = PostgresServer(tools, directory)
        try:
            server.start()
            yield server
        finally:
            server.stop()
    finally:
        shutil.rmtree(directory, ignore_errors=True)
