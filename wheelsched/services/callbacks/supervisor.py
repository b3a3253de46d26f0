"""The child process that makes HTTP callbacks: started, watched, and started again when it ends or freezes."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec
import structlog

# Between two starts: at first, and at most. One that ran for so long has shown that it works.
RESTART_DELAY_S: Final = (0.1, 5.0)
STABLE_AFTER_S: Final = 30.0
# Beyond the time that calls under way are given: reports, and jobs that are given back.
END_S: Final = 6.0
# A working executor polls for batches every five seconds. It is killed after this many checks in a row without a request. Checks are
# counted instead of time, so that a stall of the node itself is not blamed on the executor.
CHECK_S: Final = 1.0
SILENT_CHECKS_MAX: Final = 30

log = structlog.get_logger()


class ExecutorProcess:
    """`settings`: what the process reads as its first line. `on_end()` is told of each end, before the next start.
    `request_count()` returns how many requests the node has received from the executor."""

    def __init__(
        self,
        settings: dict[str, Any],
        on_end: Callable[[], object],
        request_count: Callable[[], int] = lambda: 0,
        on_restart: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_restart = on_restart
        self._request_count = request_count
        self._line = msgspec.json.encode(settings) + b"\n"
        self._on_end = on_end
        self._process: asyncio.subprocess.Process | None = None
        self._stopping = asyncio.Event()
        self.restarts = 0

    @property
    def pid(self) -> int | None:
        """Of the process, while there is one."""
        return None if self._process is None else self._process.pid

    async def run(self) -> None:
        """Keep one running until `stop`; cancelled, it is killed."""
        pause_s, most_s = RESTART_DELAY_S
        loop = asyncio.get_running_loop()
        while not self._stopping.is_set():
            began_s = loop.time()
            try:
                code: int | str = await self._run_once()
            except OSError as error:  # no memory, no process to be had: as good as one that ended at once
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
        # It ends when its standard input does, so that it never outlives this process, however that ends.
        self._process = process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "wheelsched.executor", stdin=asyncio.subprocess.PIPE
        )
        try:
            if self._stopping.is_set():  # meanwhile, when there was nobody to be asked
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
        """Return the process's exit code. Kill it if it stops making requests."""
        seen, silent_checks = self._request_count(), 0
        while silent_checks < SILENT_CHECKS_MAX:
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_S):
                    return await process.wait()
            count = self._request_count()
            seen, silent_checks = count, silent_checks + 1 if count == seen else 0
        log.error("executor_frozen", pid=process.pid, silent_s=SILENT_CHECKS_MAX * CHECK_S)
        with suppress(ProcessLookupError):
            process.kill()
        return await process.wait()

    def reload(self) -> None:
        """Let it look at its files again."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.send_signal(signal.SIGHUP)

    def stop(self) -> None:
        """Ask it to end: it claims no more, and gives calls under way their time."""
        self._stopping.set()
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.terminate()
