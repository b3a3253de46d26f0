"""The application behind `wheelsched exec`, which starts one fixed program for each job."""

from __future__ import annotations

import codecs
import os
import shutil
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final

import structlog

from wheelsched.commands.environment import check_imported_variables
from wheelsched.commands.launcher import FIRST_LEASE_S, Invocation, Launcher
from wheelsched.worker import App, Fatal, Job, Retry
from wheelsched.worker.options import UsageError

log = structlog.get_logger("wheelsched.worker")

_HEADER_BYTES: Final = 256


def exec_app(queue: str, command: Sequence[str], *, fatal_exits: Collection[int], lease_s: float | None) -> App:
    """Return an app that runs `command` for each job of `queue`. Raise `UsageError` if its program cannot be run."""
    arguments = [_find_program(command[0]), *command[1:]]
    app = App(slots=1, lease_s=lease_s or FIRST_LEASE_S, job_logs="always")
    launcher = Launcher(app, grows_lease=False)  # A longer lease would delay the retry of a killed worker's job.

    @app.task(queue)
    async def run_program(job: Job) -> None:
        check_imported_variables(job, launcher.inherited)
        if error := await launcher.run(job, Invocation(arguments, launcher.inherited, job.payload_raw)):
            log.warning("command_failed", error=error["message"])
            raise Fatal(error) if error.get("exit_code") in fatal_exits else Retry(error=error)

    run_program._takes_any_job = True
    return app


def _find_program(name: str) -> str:
    if (path := shutil.which(name)) is None:
        if not os.path.isfile(name):
            raise UsageError(f"cannot find the program {name!r}; check its path, and pass its arguments as separate words")
        if os.access(name, os.X_OK):
            raise UsageError(f"the program {name!r} is not on the PATH; write ./{name}")
        raise UsageError(f"the program {name!r} is not executable; run chmod +x on it")
    with suppress(OSError), open(path, "rb") as file:  # A program need not be readable.
        _check_script(name, file.read(_HEADER_BYTES))
    return path


def _check_script(name: str, header: bytes) -> None:
    """Reject a script that the kernel would not start, because it would fail every job in the queue."""
    if header.startswith(b"#!"):
        line = os.fsdecode(header[2:].partition(b"\n")[0])
        if line.endswith("\r"):
            raise UsageError(f"the script {name!r} has Windows line ends; save it with Unix line ends")
        interpreter = next(iter(line.split()), "")
        if shutil.which(interpreter) is None:
            raise UsageError(f"cannot find {interpreter!r}, the interpreter of {name!r}; correct the script's first line")
    elif header.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise UsageError(f"the script {name!r} starts with a byte order mark (BOM); save it as UTF-8 without one")
    elif b"\0" not in header:
        raise UsageError(f"the script {name!r} does not name its interpreter; start it with a line such as #!/bin/sh")
