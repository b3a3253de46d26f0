"""The parent's handle on one node process.

The parent sends the process its settings on standard input, as a line of JSON, and another line for each reload. So a process that is
restarted gets the same settings as its siblings, whatever has happened to the file. The process reports back with the messages that a node
sends to systemd (`node/systemd.py`).
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec
import structlog

from wheelsched import __version__
from wheelsched.core.settings import Settings
from wheelsched.runtime.logs import PROCESS_VARIABLE

# The exit code of a process that has stopped because it is no longer a member of the cluster.
REMOVED: Final = 3
# The environment variable that tells a process its parent's release.
RELEASE_VARIABLE: Final = "_WHEELSCHED_PARENT_RELEASE"
# A process is killed after this many checks in a row without a sign of life. Checks are counted instead of time, so that a pause of the
# whole machine is not blamed on the process.
CHECK_S: Final = 0.5
SILENT_CHECKS_MAX: Final = 60

log = structlog.get_logger()


class ChildProcess:
    """The parent's handle on one of a machine's node processes. The same object is kept when the process restarts.

    `is_serving` is True while the process is running and listening, and `has_served` once it has ever done so. `has_exited` is True once it
    has exited at least once. `status` is the latest description of its state, and `error` is the message with which it last exited, if any.
    """

    def __init__(self, settings: Settings, *, without: Sequence[str], notify_address: str) -> None:
        self.name = settings.node.id
        self.is_serving = self.has_served = self.has_exited = False
        self.status, self.error = "starting", ""
        self.pid = 0
        self._settings = settings
        self._without = without
        self._notify_address = notify_address
        self._process: asyncio.subprocess.Process | None = None
        self._is_stopping = self._is_reload_due = False
        self._silent_checks = 0

    async def run_once(self) -> int:
        """Start the process, and return its exit code when it ends. A negative code is the signal that killed it."""
        self.status, self.error, self._is_reload_due = "starting", "", False
        # In a session of its own, it does not get the terminal's Ctrl-C in addition to the parent's signal, which would force its exit.
        self._process = process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "wheelsched.cli.processes", self.name, *self._without),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.DEVNULL,
            env=os.environ | {"NOTIFY_SOCKET": self._notify_address, PROCESS_VARIABLE: self.name, RELEASE_VARIABLE: __version__},
            start_new_session=True,
        )
        self.pid = process.pid
        log.info("process_started", process=self.name, pid=process.pid)
        try:
            self._send_settings()
            if self._is_stopping:  # `stop` was called while the process was being created
                self._signal(signal.SIGTERM)
            return await process.wait()
        finally:
            self._signal(signal.SIGKILL)
            self._process, self.is_serving, self.has_exited = None, False, True

    def on_message(self, text: str) -> None:
        """Update the process's state from a message that it sent in systemd's notification format, such as `READY=1`."""
        fields = dict(line.partition("=")[::2] for line in text.splitlines())
        self.status, self.error = fields.get("STATUS", self.status), fields.get("X_ERROR", self.error)
        if "READY" in fields and self._process is not None:
            self.is_serving = self.has_served = True
            if self._is_reload_due:
                self.reload(self._settings)
        if "STOPPING" in fields:
            self.is_serving = False
        if "READY" in fields or "WATCHDOG" in fields:
            self._silent_checks = 0

    def check_alive(self) -> None:
        """Kill the process if it has hung. Call this every `CHECK_S`."""
        self._silent_checks = self._silent_checks + 1 if self.is_serving else 0
        if self._silent_checks == SILENT_CHECKS_MAX:
            log.error("process_frozen", process=self.name, pid=self.pid, silent_s=SILENT_CHECKS_MAX * CHECK_S)
            self._signal(signal.SIGKILL)

    def reload(self, settings: Settings) -> None:
        """Make the process reload with these settings, now or as soon as it is serving."""
        self._settings, self._is_reload_due = settings, not self.is_serving
        if self.is_serving:
            self._send_settings()

    def stop(self) -> None:
        """Ask the process to shut down cleanly."""
        if not self._is_stopping:
            self._is_stopping = True
            self._signal(signal.SIGTERM)

    def _send_settings(self) -> None:
        if self._process is not None and self._process.stdin is not None and not self._process.stdin.is_closing():
            self._process.stdin.write(msgspec.json.encode(self._settings) + b"\n")

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None and self._process.returncode is None:
            with suppress(ProcessLookupError):
                self._process.send_signal(number)
