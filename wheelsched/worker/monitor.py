"""A worker's probes and metrics. They run on their own threads, so they still respond when a handler blocks the event loop."""

from __future__ import annotations

import socket
import socketserver
import sys
import threading
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from http.server import BaseHTTPRequestHandler
from typing import Any, Final, Self

import structlog

from wheelsched.core.platforms import REUSE_ADDRESS
from wheelsched.outbox import Relay
from wheelsched.worker.app import App
from wheelsched.worker.host import system
from wheelsched.worker.options import UsageError

log = structlog.get_logger("wheelsched.worker")

_TICK_S: Final = 0.25
# A worker that cannot claim tries again about once a second, so this long without an error means that claims work.
CLAIMS_HEALTHY_AFTER_S: Final = 10.0
_STACK_FRAMES_MAX: Final = 20
_REQUEST_TIMEOUT_S: Final = 5.0
# The fields of `WorkerStatistics` that can go down. All others are counters.
_GAUGES: Final = frozenset({"running", "reporting"})


class RelayProbes:
    """The probes of a worker's running relays."""

    def __init__(self, relays: Sequence[Relay]) -> None:
        self._relays = relays

    def liveness_problem(self) -> str | None:
        """Return why a relay needs a new process."""
        return next(filter(None, map(Relay._liveness_problem, self._relays)), None)

    def readiness_problem(self) -> str | None:
        """Return why an outbox is not being relayed."""
        return self.liveness_problem() or next(filter(None, map(Relay._readiness_problem, self._relays)), None)


class Watchdog:
    """Pings the app's event loop from a thread, and logs where the loop is stuck if it does not respond. Enter it on the loop's thread."""

    def __init__(self, app: App, *, blocked_after_s: float) -> None:
        self.app = app
        self._blocked_after_s = blocked_after_s
        self._loop_thread_id = 0
        self._has_responded = False
        self._pinged_at_s: float | None = None  # set while a ping is unanswered
        self._has_warned = False
        self._claim_errors = 0
        self._claim_failed_at_s: float | None = None
        self._stopped = threading.Event()
        self._relays: list[Relay] = []

    def watch_relay(self, relay: Relay) -> None:
        """Make the probes cover a running relay."""
        self._relays.append(relay)

    def __enter__(self) -> Self:
        self._loop_thread_id = threading.get_ident()
        threading.Thread(target=self._watch, name="wheelsched watchdog", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()

    @property
    def has_started(self) -> bool:
        """False while start hooks occupy the loop, which they may do for as long as they need."""
        return self._has_responded or self.app.statistics().claimed > 0

    @property
    def blocked_s(self) -> float:
        """How long the loop has left the current ping unanswered."""
        pinged_at_s = self._pinged_at_s
        return 0.0 if pinged_at_s is None or not self.has_started else time.monotonic() - pinged_at_s

    def liveness_problem(self) -> str | None:
        """Return why the worker should be restarted. An unreachable server is no such reason, because a restart would not help."""
        return self._loop_problem() or RelayProbes(self._relays).liveness_problem()

    def _loop_problem(self) -> str | None:
        blocked_s = self.blocked_s
        return f"the event loop has been blocked for {blocked_s:.0f} s" if blocked_s >= self._blocked_after_s else None

    def readiness_problem(self) -> str | None:
        """Return why the worker is not taking jobs, or not relaying its outbox."""
        if not self.has_started or (runner := self.app._runner) is None or not runner._claims.has_begun:
            return "the worker is starting"
        failed_at_s = self._claim_failed_at_s
        is_recent = failed_at_s is not None and time.monotonic() - failed_at_s < CLAIMS_HEALTHY_AFTER_S
        if is_recent or self.app.statistics().claim_errors != self._claim_errors:
            return "claims are failing; see claim_failed in the log"
        return self._loop_problem() or RelayProbes(self._relays).readiness_problem()

    def _watch(self) -> None:
        while not self._stopped.wait(_TICK_S):
            if (claim_errors := self.app.statistics().claim_errors) != self._claim_errors:
                self._claim_failed_at_s = time.monotonic()
                self._claim_errors = claim_errors
            if self._pinged_at_s is None:
                self._ping()
            elif not self._has_warned and self._loop_problem():
                self._has_warned = True
                frame = sys._current_frames().get(self._loop_thread_id)
                stack = "".join(traceback.format_stack(frame, _STACK_FRAMES_MAX)) if frame else None
                log.warning("event_loop_blocked", blocked_s=round(self.blocked_s, 1), stack=stack)

    def _ping(self) -> None:
        if (loop := self.app._loop) is not None:
            self._pinged_at_s = time.monotonic()
            with suppress(RuntimeError):  # the loop is closed, and the process has only to exit
                loop.call_soon_threadsafe(self._on_response)

    def _on_response(self) -> None:
        if self._has_warned:
            log.info("event_loop_resumed", blocked_s=round(self.blocked_s, 1))
        self._pinged_at_s = None
        self._has_responded, self._has_warned = True, False


def metrics_of(watchdog: Watchdog | RelayProbes) -> str:
    """Return the worker's metrics in Prometheus' text format."""
    if isinstance(watchdog, RelayProbes):
        return f"# TYPE wheelsched_worker_ready gauge\nwheelsched_worker_ready {int(watchdog.readiness_problem() is None)}\n"
    statistics = asdict(watchdog.app.statistics())
    gauges = {
        "slots": watchdog.app.slots,
        "paused": int(watchdog.app.is_paused),
        "ready": int(watchdog.readiness_problem() is None),
        "loop_blocked_seconds": round(watchdog.blocked_s, 3),
        "memory_bytes": round(system.memory_mb() * 2**20),
        **{name: value for name, value in statistics.items() if name in _GAUGES},
    }
    samples = [(name, "gauge", value) for name, value in gauges.items()]
    samples += [(f"{name}_total", "counter", value) for name, value in statistics.items() if name not in _GAUGES]
    return "".join(f"# TYPE wheelsched_worker_{name} {kind}\nwheelsched_worker_{name} {value}\n" for name, kind, value in samples)


@contextmanager
def serving(address: tuple[str, int], watchdog: Watchdog | RelayProbes) -> Iterator[None]:
    """Serve `/livez`, `/readyz` and `/metrics`. Raise `UsageError` if the address cannot be used."""
    probes = {"/livez": watchdog.liveness_problem, "/readyz": watchdog.readiness_problem}

    class Handler(BaseHTTPRequestHandler):
        timeout = _REQUEST_TIMEOUT_S

        def do_GET(self) -> None:
            path = self.path.partition("?")[0]
            if path == "/metrics":
                status, text = 200, metrics_of(watchdog)
            elif path in probes:
                status, text = (503, f"{problem}\n") if (problem := probes[path]()) else (200, "ok\n")
            else:
                status, text = 404, "not found; try /livez, /readyz or /metrics\n"
            self.send_response(status)
            self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

        def log_message(self, format: str, *args: Any) -> None:
            """Keep probes out of the log."""

    class Server(socketserver.ThreadingTCPServer):
        address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        allow_reuse_address = REUSE_ADDRESS
        daemon_threads = True

        def handle_error(self, request: Any, client_address: Any) -> None:
            log.debug("monitor_request_failed", exc_info=True)

    try:
        server = Server(address, Handler)
    except OSError as error:
        raise UsageError(f"--monitor cannot listen on {address[0]}:{address[1]}: {error.strerror or error}") from error
    with server:
        threading.Thread(target=server.serve_forever, args=(_TICK_S,), name="wheelsched monitor", daemon=True).start()
        log.info("monitor_listening", host=address[0], port=server.server_address[1])
        try:
            yield
        finally:
            server.shutdown()
