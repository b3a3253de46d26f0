"""The application's processes, and the source trees that they run on."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from tests.harness.releases import ROOT
from tests.harness.typescript import SDK, run

EXIT_S_MAX: Final = 180


def install_sdks(tree: Path, folder: Path) -> dict[str, str]:
    """Put the Python and TypeScript SDKs of a source tree into `folder`, and return the variables that make a process use them."""
    package = folder / "node_modules/wheelsched"
    package.mkdir(parents=True)
    # Only the package is linked, because the tree's own `tests` would hide the drill's programs.
    (folder / "wheelsched").symlink_to(tree / "wheelsched")
    (package / "package.json").symlink_to(tree / "sdk/typescript/package.json")
    sources = sorted((tree / "sdk/typescript/src").rglob("*.ts"))
    options = ("--format=cjs", "--platform=node", "--target=node26", f"--outdir={package}/dist")
    run(SDK / "node_modules/.bin/esbuild", *sources, *options, cwd=folder)
    return {"PYTHONPATH": f"{folder}{os.pathsep}{ROOT}", "NODE_PATH": str(package.parent)}


class Process:
    """A program in its own process group. `environment` may be changed between runs. Hold `lock` to stop it on purpose."""

    def __init__(self, name: str, command: Sequence[str], environment: Mapping[str, str], folder: Path) -> None:
        self.name, self.command, self.environment = name, list(command), dict(environment)
        self.lock = threading.RLock()
        self._folder = folder
        self._log_path, self._log_offset = folder / f"{name}.log", 0
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        return None if (process := self._process) is None else process.pid

    @property
    def exit_code(self) -> int | None:
        """The exit code if the process has exited without `stop` or `kill`."""
        return None if (process := self._process) is None else process.poll()

    def start(self, *arguments: str) -> None:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("WHEELSCHED_") or name == "WHEELSCHED_PURE"}
        with self._log_path.open("a") as log:
            self._log_offset = log.tell()
            self._process = subprocess.Popen(
                [*self.command, *arguments],
                cwd=self._folder,
                env=inherited | self.environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def log_since_start(self) -> str:
        return self._log_path.read_bytes()[self._log_offset :].decode(errors="replace")

    def signal_group(self, number: signal.Signals) -> None:
        if (pid := self.pid) is not None:
            with suppress(ProcessLookupError):
                os.killpg(pid, number)

    def stop(self) -> None:
        """Send SIGTERM and wait for the exit. Like a service manager, kill the process if it takes minutes."""
        if (process := self._process) is not None:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(EXIT_S_MAX)
            self.kill()

    def kill(self) -> None:
        if (process := self._process) is not None:
            self.signal_group(signal.SIGKILL)
            process.wait()
            self._process = None
