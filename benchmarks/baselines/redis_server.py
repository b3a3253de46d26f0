"""A Redis server for BullMQ, which fsyncs every write before it responds."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.harness.common import BenchmarkFailed, temporary_directory
from tests.harness.links import free_ports


@contextmanager
def running_redis() -> Iterator[tuple[str, int]]:
    """Yield the port and the process id of a durable Redis server on loopback."""
    port = str(free_ports(1)[0])
    command = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    with temporary_directory() as folder, subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            if not any("Ready to accept connections" in line for line in server.stdout):
                raise BenchmarkFailed("redis-server did not start")
            yield port, server.pid
        finally:
            server.kill()
