"""A Redis server for BullMQ, which fsyncs every write before it responds."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.harness.common import BenchmarkFailed, temporary_directory
from tests.harness.certificates import Certificate
from tests.harness.links import free_ports


@contextmanager
def running_redis(*, is_durable: bool = True, certificate: Certificate | None = None, password: str = "") -> Iterator[tuple[str, int]]:
    """Yield the port and the process id of a Redis server on loopback. Unless `is_durable`, it writes nothing to disk.

    With `certificate`, it accepts only TLS.
    """
    port = str(free_ports(1)[0])
    persistence = ["--appendonly", "yes", "--appendfsync", "always"] if is_durable else []
    listening = ["--port", port]
    if certificate is not None:
        files = ["--tls-cert-file", certificate.cert_file, "--tls-key-file", certificate.key_file]
        listening = ["--port", "0", "--tls-port", port, "--tls-auth-clients", "no", *files]
    command = ["redis-server", "--bind", "127.0.0.1", *listening, "--requirepass", password, "--save", "", *persistence]
    with temporary_directory() as folder, subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            if not any("Ready to accept connections" in line for line in server.stdout):
                raise BenchmarkFailed("redis-server did not start")
            yield port, server.pid
        finally:
            server.kill()
