"""A server that receives the demo's HTTP callbacks. It can fail the first few, and records each request as the workers do."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import IO, Final


class _Receiver(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, notes: IO[str], failure_count: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.notes: Final = notes
        self.failures_left = failure_count


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: _Receiver

    def do_POST(self) -> None:
        note = {"job_id": self.headers["Wheelsched-Job-Id"], "attempt": int(self.headers["Wheelsched-Attempt"]), "at_s": time.time()}
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.notes.write(json.dumps(note) + "\n")
        self.server.notes.flush()
        self.server.failures_left -= 1
        self.send_response(503 if self.server.failures_left >= 0 else 204)
        if self.server.failures_left >= 0:
            self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_arguments: object) -> None:
        """Suppress the access log, because the receiver keeps its own records."""


@contextmanager
def receiving(folder: Path, *, failure_count: int = 0) -> Iterator[str]:
    """Run the receiver and yield its URL. It records its requests in `folder`, next to the workers' records."""
    with (folder / "runs-receiver.jsonl").open("a", encoding="utf-8") as notes, _Receiver(notes, failure_count) as server:
        Thread(target=server.serve_forever, args=(0.05,), name="receiver", daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}/"
        finally:
            server.shutdown()
