"""Supervises the child process that sends HTTP callbacks, and restarts it if it exits or freezes."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec
import structlog

from wheelsched.core.platforms import IS_WINDOWS

# The first and the longest delay before a restart. The delay is reset once a process has run for `STABLE_AFTER_S`.
RESTART_DELAY_S: Final = (0.1, 5.0)
STABLE_AFTER_S: Final = 30.0
# Extra time at shutdown, after the drain period, for the executor to report results and release jobs.
END_S: Final = 6.0
# A working executor polls for batches every second. It is killed after this many checks in a row without a request. Checks are
# counted instead of time, so that a stall of the node itself is not blamed on the executor.
CHECK_S: Final = 1.0
SILENT_CHECKS_MAX: Final = 30

log = structlog.get_logger()


class ExecutorSupervisor:
    """Keeps one executor, the child process that sends HTTP callbacks, running.

    Args:
        settings: Sent to the process as the first line of its standard input.
        on_end: Called after every exit, before the next start.
        request_count: Returns how many requests the node has received from the executor. If this stops growing, the process is frozen.
        on_restart: Called after every unexpected exit.
    """

    def __init__(
        self,
        settings: dict[str, Any],
        on_end: Callable[[], object],
        request_count: Callable[[], int] = lambda: 0,
        on_restart: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_restart = on_restart
        self._request_count = request_count
        self._request_count_at_start = 0
        self._line = msgspec.json.encode(settings) + b"\n"
        self._on_end = on_end
        self._process: asyncio.subprocess.Process | None = None
        self._stopping = asyncio.Event()
        self.restarts = 0

    @property
    def pid(self) -> int | None:
        """Return the process id, or None while no process is running."""
        return None if self._process is None else self._process.pid

    async def run(self) -> None:
        """Keep a process running until `stop` is called. If this task is cancelled, the process is killed."""
        pause_s, most_s = RESTART_DELAY_S
        loop = asyncio.get_running_loop()
        while not self._stopping.is_set():
            began_s = loop.time()
            try:
                code: int | str = await self._run_once()
            except OSError as error:  # out of memory or processes; treat it like an immediate exit
                code = str(error)
            self._on_end()
            if self._stopping.is_set():
                return
            self.restarts += 1
            self._on_restart()
            if loop.time() - began_s >= STABLE_AFTER_S:
                pause_s = RESTART_DELAY_S[0]
            log.error("executor_ended", code=code, again_s=pause_s)
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._stopping.wait()
            pause_s = min(2 * pause_s, most_s)

    async def _run_once(self) -> int:
        self._request_count_at_start = self._request_count()
        # The executor exits when its standard input closes, so it never outlives this process, even after a crash.
        self._process = process = await asyncio.create_subprocess_exec(
            sys.executable, "-P", "-m", "wheelsched.executor", stdin=asyncio.subprocess.PIPE
        )
        try:
            if self._stopping.is_set():  # `stop` was called while the process was being created
                process.terminate()
            assert process.stdin is not None
            with suppress(ConnectionError):
                process.stdin.write(self._line)
                await process.stdin.drain()
            return await self._wait_or_kill(process)
        finally:
            self._process = None
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    process.kill()

    async def _wait_or_kill(self, process: asyncio.subprocess.Process) -> int:
        """Wait for the executor process to exit, and return its exit code. Kill it if it stops sending requests to the node."""
        seen, silent_checks = self._request_count(), 0
        exited = asyncio.create_task(process.wait())  # only once, because the process keeps the future of each cancelled wait
        try:
            while silent_checks < SILENT_CHECKS_MAX:
                await asyncio.wait([exited], timeout=CHECK_S)
                if exited.done():
                    return exited.result()
                count = self._request_count()
                seen, silent_checks = count, silent_checks + 1 if count == seen else 0
        finally:
            exited.cancel()
        log.error("executor_frozen", pid=process.pid, silent_s=SILENT_CHECKS_MAX * CHECK_S)
        with suppress(ProcessLookupError):
            process.kill()
        return await process.wait()

    def reload(self) -> None:
        """Send SIGHUP to the process, so that it rereads its files."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.send_signal(signal.SIGHUP)

    def stop(self) -> None:
        """Ask the process to exit. It stops claiming and lets requests in flight finish within the drain period."""
        self._stopping.set()
        if self._process is None:
            return
        # On Windows, `terminate` kills the process, which is harmless only until its first request.
        if IS_WINDOWS and self._request_count() > self._request_count_at_start:
            assert self._process.stdin is not None
            self._process.stdin.write(b"stop\n")
        else:
            with suppress(ProcessLookupError):
                self._process.terminate()
