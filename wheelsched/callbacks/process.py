"""The child process that makes HTTP callbacks: started, watched, and started again when it ends."""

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
AGAIN_S: Final = (0.1, 5.0)
WORKS_S: Final = 30.0
# Beyond the time that calls under way are given: reports, and jobs that are given back.
END_S: Final = 6.0

log = structlog.get_logger()


class ExecutorProcess:
    """`settings`: what the process reads as its first line. `on_end()` is told of each end, before the next start."""

    def __init__(self, settings: dict[str, Any], on_end: Callable[[], object]) -> None:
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
        pause_s, most_s = AGAIN_S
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
            if loop.time() - began_s >= WORKS_S:
                pause_s = AGAIN_S[0]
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
            return await process.wait()
        finally:
            self._process = None
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    process.kill()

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
