"""Locks, reads and replaces the file of `--state`."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Final

import msgspec

from wheelsched.cli.check.news import CheckState
from wheelsched.cli.shared.errors import UNDELIVERED, CommandFailed
from wheelsched.cli.shared.output import print_notice
from wheelsched.core.platforms import lock_nowait
from wheelsched.core.text_files import read_bytes

LOCK_WAIT_S: Final = 600


def new_state() -> CheckState:
    return CheckState(salt=os.urandom(16))


@contextmanager
def locked_state(path: Path) -> Iterator[CheckState]:
    """Yield the stored state, and make other checks wait meanwhile. The lock has its own file, because the state's is replaced."""
    with ExitStack() as stack:
        try:
            _wait_for_lock(stack.enter_context(open(f"{path}.lock", "ab", opener=_open_private)))
            state = msgspec.json.decode(read_bytes(path), type=CheckState)
        except OSError as error:
            if not isinstance(error, FileNotFoundError) or not path.parent.is_dir():
                raise _unusable(path, error) from None
            state = new_state()
        except (ValueError, msgspec.DecodeError, RecursionError):
            _keep_copy(path)
            print_notice(f"warning: {path} is damaged, so this check covers the period of --since; {path}.damaged has its content")
            state = new_state()
        yield state


def save_state(path: Path, state: CheckState) -> None:
    """Replace the file atomically. If a power cut undoes that, the next check only repeats a report."""
    try:
        with open(f"{path}.new", "wb", opener=_open_private) as file:
            file.write(msgspec.json.encode(state))
            file.flush()
            os.fsync(file.fileno())
        os.replace(file.name, path)
    except OSError as error:
        raise _unusable(path, error) from None


def _keep_copy(path: Path) -> None:
    """Save a file that is about to be replaced, because it may be something else that was named by mistake."""
    try:
        with open(path, "rb") as source, open(f"{path}.damaged", "wb", opener=_open_private) as copy:
            shutil.copyfileobj(source, copy)
    except OSError as error:
        raise _unusable(path, error) from None


def _wait_for_lock(file: IO[bytes]) -> None:
    until_s = time.monotonic() + LOCK_WAIT_S
    while time.monotonic() < until_s:
        try:
            return lock_nowait(file.fileno())
        except BlockingIOError:
            time.sleep(0.1)
    raise CommandFailed(f"another check has held {file.name} for {LOCK_WAIT_S} s; stop that one", exit_code=UNDELIVERED)


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags | getattr(os, "O_NOFOLLOW", 0), 0o600)


def _unusable(path: Path, error: OSError) -> CommandFailed:
    return CommandFailed(f"cannot use the state file {path} ({error.strerror}); it needs a writable directory", exit_code=UNDELIVERED)
