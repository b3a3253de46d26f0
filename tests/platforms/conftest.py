import ctypes
import shutil
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.platforms.laptop import IS_WINDOWS, PROGRAMS, Laptop

collect_ignore = [] if IS_WINDOWS else ["test_windows.py"]


@pytest.fixture
def laptop(tmp_path):
    if IS_WINDOWS:  # A CI runner may have turned Ctrl-C off, which child processes would inherit.
        ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)
    (folder := tmp_path / "my büro").mkdir()
    shutil.copy(PROGRAMS / "handlers.py", folder)
    with ExitStack() as stack:
        yield Laptop(folder, stack)


@pytest.fixture
def receiver():
    """Yield a receiver of callbacks, which records their `bodies` and responds while `may_respond` is set."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            server.bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            server.may_respond.wait()
            self.send_response(204)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.target = {"type": "http", "url": f"http://127.0.0.1:{server.server_port}/"}
        server.bodies, server.may_respond = [], threading.Event()
        server.may_respond.set()
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.may_respond.set()
        server.shutdown()
