"""The worker under test, as a child process."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

OUTPUT_BYTES_SHOWN: Final = 4096
OUTPUT_LINES_SHOWN: Final = 15


class WorkerDidNotStart(Exception):
    """The command could not be run, or did not follow the contract far enough for any rule to be tested."""


class WorkerProcess:
    """Runs `command` in a process group of its own, and keeps its output."""

    def __init__(self, command: Sequence[str], variables: Mapping[str, str]) -> None:
        # The caller's own token, tenant and HTTP proxy have nothing to do with the suite's nodes.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("WHEELSCHED_")}
        environment = inherited | {"NO_PROXY": "*", "no_proxy": "*", **variables}
        self._output = tempfile.TemporaryFile("a+b")  # noqa: SIM115 (closed by `kill`)
        try:
            self._process = subprocess.Popen(
                command, env=environment, stdin=subprocess.DEVNULL, stdout=self._output, stderr=self._output, start_new_session=True
            )
        except OSError as error:
            self._output.close()
            raise WorkerDidNotStart(f"cannot run {shlex.join(command)}: {error.strerror}") from error

    @property
    def exit_status(self) -> int | None:
        """None while the worker runs, and the negated signal number if a signal ended it."""
        return self._process.poll()

    def terminate(self) -> None:
        self._process.terminate()

    def kill(self) -> None:
        """Kill the worker and its children."""
        with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter if only zombies are left
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._output.close()

    def last_output(self) -> list[str]:
        """Return the last lines that the worker printed, with control characters escaped."""
        descriptor = self._output.fileno()
        tail = os.pread(descriptor, OUTPUT_BYTES_SHOWN, max(0, os.fstat(descriptor).st_size - OUTPUT_BYTES_SHOWN))
        lines = tail.decode(errors="replace").splitlines()[-OUTPUT_LINES_SHOWN:]
        return ["".join(char if char.isprintable() else ascii(char)[1:-1] for char in line) for line in lines]
