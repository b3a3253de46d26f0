"""Copies a command's output, line by line, to the worker's log and the job's log."""

from __future__ import annotations

import asyncio
import fcntl
import os
import sys
import termios
from contextlib import suppress
from contextvars import Context
from typing import Final

import structlog

from wheelsched.core.job_logs import fitted
from wheelsched.core.limits import LOG_MESSAGE_BYTES_MAX
from wheelsched.worker import Job

log = structlog.get_logger("wheelsched.worker")

# Each line costs time on the event loop, so reads are small, except within a long line.
_READ_BYTES: Final = 512
_LONG_READ_BYTES: Final = 16_384


class OutputReader:
    """Reads a pipe until all its writers have closed it. A command that prints faster than it can be logged has to wait."""

    def __init__(self, pipe: int, job: Job) -> None:
        self._loop = asyncio.get_running_loop()
        self._pipe = pipe
        self._is_open = True
        self._job: Job | None = job
        self._fields = {"job_id": job.job_id}
        if job.schedule is not None:
            self._fields["schedule"] = job.schedule
        self._unfinished = b""
        self._read_bytes = 0
        os.set_blocking(pipe, False)
        self._loop.add_reader(pipe, self._read)

    async def finish(self) -> None:
        """Log what the command wrote before it exited. A background process's later output goes only to the worker's log."""
        self._read()
        if self._is_open:
            end = self._read_bytes + int.from_bytes(fcntl.ioctl(self._pipe, termios.FIONREAD, bytes(4)), sys.byteorder)
            while self._read_bytes < end and self._read():
                with suppress(asyncio.CancelledError):  # It is too late to stop the command.
                    await asyncio.sleep(0)
            self._flush()
        self._job = None

    def _read(self) -> bool:
        """Log the next piece of output, and return whether there was any."""
        if not self._is_open:
            return False
        try:
            data = os.read(self._pipe, _READ_BYTES if len(self._unfinished) < LOG_MESSAGE_BYTES_MAX else _LONG_READ_BYTES)
        except BlockingIOError:
            return False
        if not data:
            self._is_open = False
            self._loop.remove_reader(self._pipe)
            os.close(self._pipe)
            self._flush()
            return False
        self._read_bytes += len(data)
        rest = self._unfinished + data
        if b"\n" in data:
            *lines, rest = rest.split(b"\n")
            self._write(lines)
        if len(rest) > 2 * LOG_MESSAGE_BYTES_MAX:
            rest = rest[:LOG_MESSAGE_BYTES_MAX] + rest[-LOG_MESSAGE_BYTES_MAX:]  # `fitted` cuts out more, and marks the cut.
        self._unfinished = rest
        return True

    def _flush(self) -> None:
        if self._unfinished:
            self._write([self._unfinished])
            self._unfinished = b""

    def _write(self, lines: list[bytes]) -> None:
        # In the job's own context, the worker would add each event to the job's log a second time.
        outside, logger = Context(), log.bind(**self._fields)
        for line in lines:
            text = fitted(line.removesuffix(b"\r").decode(errors="backslashreplace"))
            outside.run(logger.info, "command_output", line=text)
            if self._job is not None:
                self._job.log(text)
