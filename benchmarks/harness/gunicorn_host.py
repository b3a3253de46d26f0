"""A callback host that is a synchronous Gunicorn without a proxy. A silent connection would block one of its few processes."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

from benchmarks.harness.client import meanwhile
from benchmarks.harness.common import ROOT
from tests.harness.certificates import Certificate

PROCESSES: Final = 4
BACKLOG: Final = 2_048  # Gunicorn's default, which it does not apply to an inherited socket


def application(environ: dict[str, Any], start_response: Callable[[str, list[tuple[str, str]]], object]) -> list[bytes]:
    """Respond at once, and print the arguments of `TenantLoad.note_start`."""
    payload = json.load(environ["wsgi.input"])
    start = (payload["number"], payload["kind"], environ["HTTP_WHEELSCHED_FIRE_AT"], int(environ["HTTP_WHEELSCHED_ATTEMPT"]))
    os.write(sys.stdout.fileno(), json.dumps([*start, time.time() * 1000]).encode() + b"\n")
    start_response("204 No Content", [])
    return []


@asynccontextmanager
async def running_gunicorn(note_start: Callable[..., None], certificate: Certificate | None) -> AsyncIterator[int]:
    """Yield the port of a server that reports each callback to `note_start`. It uses TLS if it has a certificate."""
    tls = [] if certificate is None else ["--certfile", certificate.cert_file, "--keyfile", certificate.key_file]
    with socket.create_server(("127.0.0.1", 0), backlog=BACKLOG) as listener:
        options = ["--bind", f"fd://{listener.fileno()}", "--workers", str(PROCESSES), "--log-level", "error", "--no-control-socket"]
        command = [sys.executable, "-m", "gunicorn", *options, *tls, "--preload", f"{__name__}:application"]
        server = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=asyncio.subprocess.PIPE, pass_fds=[listener.fileno()])

        async def read_starts() -> None:
            assert server.stdout is not None
            async for line in server.stdout:
                note_start(*json.loads(line))

        async with meanwhile(read_starts()):
            try:
                yield listener.getsockname()[1]
            finally:
                server.terminate()
                await server.wait()
