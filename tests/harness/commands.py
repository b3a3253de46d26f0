"""Helpers for tests of the command line, including a fake node that can give responses that a real one never would."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


class ScriptedNode:
    """An HTTP server that looks up (method, path) in `answers` to get (status, document), and records each request in `asked`.

    A document is sent as JSON, unless it is bytes. It can also be a function that takes the request's path and returns the document.
    """

    def __init__(self) -> None:
        self.answers: dict[tuple[str, str], tuple[int, Any]] = {}
        self.asked: list[tuple[str, str, Any, dict[str, str]]] = []
        fake = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def handle_any(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
                fake.asked.append((self.command, self.path, json.loads(body) if body else None, dict(self.headers)))
                status, document = fake.answers.get((self.command, self.path.partition("?")[0]), (404, problem("not-found", 404)))
                if callable(document):
                    document = document(self.path)
                answer = document if isinstance(document, bytes) else json.dumps(document).encode()
                self.send_response(status)
                self.send_header("Content-Length", str(len(answer)))
                if status == 503:
                    self.send_header("Retry-After", "1")
                self.end_headers()
                self.wfile.write(answer)

            do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = handle_any

            def log_message(self, *_: object) -> None:
                return

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,), name="fake node")
        self._thread.start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


def problem(code: str, status: int, detail: str = "there is no such thing") -> dict[str, Any]:
    return {"code": code, "status": status, "title": code, "detail": detail}


Call = Callable[..., tuple[int, str, str]]
