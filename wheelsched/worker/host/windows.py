"""The worker's process handling on Windows, which has no sessions and cannot send a signal to another process."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

assert sys.platform == "win32"  # This makes mypy skip the rest elsewhere.

STATUS_CONTROL_C_EXIT: Final = 0xC000013A


def ignore_ctrl_c() -> None:
    """Keep Ctrl-C from reaching this process and those that it starts."""
    ctypes.windll.kernel32.SetConsoleCtrlHandler(None, True)


class SupervisedProcess(subprocess.Popen[bytes]):
    """A child that ignores Ctrl-C, and must stop once the file named in its environment variable `variable` is gone.

    Windows deletes that file when it is closed, so also when this process is killed.
    """

    def __init__(self, command: Sequence[str], variable: str) -> None:
        self._marker = tempfile.NamedTemporaryFile(prefix="wheelsched-")  # noqa: SIM115
        super().__init__(command, env={**os.environ, variable: self._marker.name}, creationflags=subprocess.CREATE_NEW_PROCESS_GROUP)

    def terminate(self) -> None:
        """Ask the child to stop, or kill it if it has been asked before."""
        if self._marker.closed:
            self.kill()
        self._marker.close()

    def wait(self, timeout: float | None = None) -> int:
        """Wait in short steps, because Python cannot handle a second Ctrl-C during one."""
        while timeout is None:
            with suppress(subprocess.TimeoutExpired):
                return super().wait(0.1)
        return super().wait(timeout)
