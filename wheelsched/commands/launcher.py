"""Runs one command for an attempt: starts it, waits for it, and stops it when the worker stops the attempt."""

from __future__ import annotations

import asyncio
import logging
import os
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import IO, Any, Final

import structlog

from wheelsched.commands.environment import inherited_variables, job_variables
from wheelsched.commands.guard import CommandGuard
from wheelsched.commands.output import OutputReader
from wheelsched.commands.sessions import POLL_S, live_groups, stop_sessions
from wheelsched.worker import App, Fatal, Job, Retry, Stopped
from wheelsched.worker.attempt.phases import ShutdownStage
from wheelsched.worker.host.system import describe_exit

log = structlog.get_logger("wheelsched.worker")

# Unless the user has chosen it, a crontab's lease grows with the command's age, so that a long command outlasts a node's reboot.
FIRST_LEASE_S: Final = 45.0
GROWN_LEASE_S_MAX: Final = 720.0
_FIRST_POLL_S: Final = 0.001


@dataclass(frozen=True, slots=True)
class UnixIdentity:
    uid: int
    gid: int
    groups: Sequence[int]


@dataclass(frozen=True, slots=True, repr=False)
class Invocation:
    """How to start a command. Without a `directory` or an `identity`, it gets the worker's."""

    arguments: Sequence[str]
    variables: Mapping[str, str]
    stdin: bytes
    directory: str | None = None
    identity: UnixIdentity | None = None


class Launcher:
    """Runs commands for the handlers of `app`. Once that has started, `inherited` has the variables that the commands may inherit."""

    def __init__(self, app: App, *, grows_lease: bool) -> None:
        app._settings = replace(app._settings, abandons_handlers=False, lease_s_max=GROWN_LEASE_S_MAX if grows_lease else 0.0)
        app.on_start(self._open)
        app.on_stop(self._close)

    def _open(self) -> None:
        self.inherited = inherited_variables()
        self._guard = CommandGuard()
        logging.getLogger("wheelsched.worker").addFilter(_drop_traceback)

    def _close(self) -> None:
        logging.getLogger("wheelsched.worker").removeFilter(_drop_traceback)
        self._guard.close()

    async def run(self, job: Job, invocation: Invocation, *, outlives_lease: bool = False) -> dict[str, Any] | None:
        """Run a command, and return its error, or None if it has succeeded. Raise `Stopped` if it had to be stopped."""
        job.raise_if_stopped()
        try:
            process, output = self._start(job, invocation)
        except (OSError, ValueError) as error:
            return not_started(error)
        try:
            if (code := await _wait_exit(process, job, outlives_lease=outlives_lease)) is None:
                raise Stopped
        except BaseException:
            await _stop(process)
            raise
        finally:
            self._guard.on_ended(process.pid)
            await output.finish()
        job._signs.knows_of_stop = False  # The command has ended by itself, so a stop came too late to affect it.
        if code == 0:
            return None
        cause = {"exit_code": code} if code > 0 else {"signal": -code}
        return {"type": "CommandFailed", "message": f"the command {describe_exit(code)}", **cause}

    def _start(self, job: Job, invocation: Invocation) -> tuple[subprocess.Popen[bytes], OutputReader]:
        reading, writing = os.pipe()
        try:
            output = OutputReader(reading, job)
            account: dict[str, Any] = {}
            if (identity := invocation.identity) is not None:
                account = {"user": identity.uid, "group": identity.gid, "extra_groups": identity.groups}
                with suppress(OSError):
                    os.fchown(writing, identity.uid, identity.gid)  # This lets the command open /dev/stdout.
            self._guard.on_starting(reading)
            with _file_of(invocation.stdin) as stdin:
                process = subprocess.Popen(
                    invocation.arguments,
                    stdin=stdin,
                    stdout=writing,
                    stderr=writing,
                    cwd=invocation.directory,
                    env={**invocation.variables, **job_variables(job)},
                    start_new_session=True,
                    **account,
                )
            self._guard.on_started(process.pid)
        finally:
            os.close(writing)
        return process, output


def not_started(cause: Exception) -> dict[str, Any]:
    """Return the error of a command that could not be started."""
    return {"type": "CommandNotStarted", "message": f"the command could not be started: {cause}"}


@contextmanager
def _file_of(content: bytes) -> Iterator[IO[bytes]]:
    """Yield an unnamed file. Unlike a pipe, it needs no reader, and the worker's death cannot cut it short."""
    with open(os.memfd_create("stdin"), "w+b") if hasattr(os, "memfd_create") else tempfile.TemporaryFile() as file:
        file.write(content)
        file.flush()
        file.seek(0)
        yield file


async def _wait_exit(process: subprocess.Popen[bytes], job: Job, *, outlives_lease: bool) -> int | None:
    """Return the command's exit code, or None as soon as the command must be stopped."""
    with suppress(asyncio.CancelledError):
        await _wait_process(process)
    is_only_lost = job.lease_lost and not job.cancel_requested and job._signs.shutdown is not ShutdownStage.GRACE_OVER
    if outlives_lease and is_only_lost:
        log.info("command_continuing", why="its schedule allows overlap")
        # The worker cancels a handler again at the end of the grace period, but not at its timeout.
        with suppress(asyncio.CancelledError, TimeoutError):
            async with asyncio.timeout(job.remaining_s):
                await _wait_process(process)
    return process.poll()


async def _wait_process(process: subprocess.Popen[bytes]) -> None:
    """Wait for a process to exit. Where there is no `pidfd_open`, asyncio's subprocesses would cost a thread each."""
    if process.poll() is not None:
        return
    with suppress(AttributeError, OSError):  # These descriptors need Linux 5.3, and portable builds of Python lack them.
        descriptor, loop, exited = os.pidfd_open(process.pid), asyncio.get_running_loop(), asyncio.Event()
        try:
            loop.add_reader(descriptor, exited.set)
            await exited.wait()
        finally:
            loop.remove_reader(descriptor)
            os.close(descriptor)
    wait_s = _FIRST_POLL_S
    while process.poll() is None:
        await asyncio.sleep(wait_s)
        wait_s = min(2 * wait_s, POLL_S)


async def _stop(process: subprocess.Popen[bytes]) -> None:
    """Stop a command, and wait for all its processes, so that its job is not released while they run."""
    for _ in stop_sessions([process.pid]):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(POLL_S)
        process.poll()
    if process.poll() is None or live_groups([process.pid]):
        log.warning("command_not_stopped", session=process.pid)


def _drop_traceback(record: logging.LogRecord) -> bool:
    """Remove the traceback from the record of a failed command, because it shows only our own handler."""
    if record.exc_info and isinstance(record.exc_info[1], Fatal | Retry | Stopped | asyncio.CancelledError):
        record.exc_info = None
    return True
