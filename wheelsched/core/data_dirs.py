"""How programs find a worker's own node by its data directory.

Inside the SDK, such a node's address is a URL of the form `data-dir:/path`, so that it goes wherever any other address does. Programs
connect through a Unix socket. Unlike a port, it never changes, and no other user can listen on it while the node is down.
`sdk/typescript/src/data-dir.ts` does the same.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final
from urllib.parse import quote, unquote

from wheelsched.core.platforms import IS_WINDOWS

DATA_DIR_VARIABLE: Final = "WHEELSCHED_DATA_DIR"
# These paths are relative to the data directory. Only the worker's user can enter the folder.
PRIVATE_FOLDER: Final = ".worker"
SOCKET_FILE: Final = f"{PRIVATE_FOLDER}/socket"
TOKEN_FILE: Final = f"{PRIVATE_FOLDER}/token"
CONSOLE_URL_FILE: Final = f"{PRIVATE_FOLDER}/url"
LOCK_FILE: Final = f"{PRIVATE_FOLDER}/lock"  # The node locks it, and writes its pid there.
WORKERS_FILE: Final = f"{PRIVATE_FOLDER}/workers"  # Each Python worker locks one byte of it.
SETTINGS_FILE: Final = f"{PRIVATE_FOLDER}/settings"  # See `recorded_settings.py`.
STAND_IN_LOG_FILE: Final = f"{PRIVATE_FOLDER}/log"
DATABASE_FOLDER: Final = "db"
NODE_MODULE: Final = "wheelsched.cli.processes.own_node"
# A stand-in gets this word instead of a log level, and writes it after its pid in the lock.
STAND_IN: Final = "stand-in"
# The signal with which a worker stops its node. A service manager may send SIGTERM to both, while running jobs still need the node.
NODE_STOP_SIGNAL: Final = "SIGUSR1"
# How long a node may take to stop before it is killed. It gives callbacks in flight 30 s.
NODE_STOP_S: Final = 60.0

_SCHEME: Final = "data-dir:"
_SOCKET_PATH_BYTES_MAX: Final = 103  # the limit on macOS; Linux allows 107
_MARKERS: Final = (PRIVATE_FOLDER, "wheelsched.pid", f"{DATABASE_FOLDER}/CURRENT")


def url_of_data_dir(given: str | os.PathLike[str]) -> str:
    """Return the address of the node in a data directory, which need not exist yet. Raise `ValueError` if it cannot be one."""
    if IS_WINDOWS:
        raise ValueError("a worker cannot bring its own node on Windows; leave out the data directory, and run `wheelsched dev`")
    if not (text := os.fspath(given)):
        raise ValueError("the data directory's name is empty; give a path, or leave the option out")
    if "://" in text:
        raise ValueError("the data directory must be a path, not a URL")
    path = os.path.abspath(os.path.expanduser(text))
    if sys.platform != "linux" and _is_too_long(path):
        raise ValueError(f"the data directory {path} has too long a path for a socket; choose a shorter one, or a symbolic link to it")
    _check_contents(path)
    return _SCHEME + quote(os.fsencode(path))


def data_dir_of(urls: Sequence[str]) -> str | None:
    """Return the data directory that these addresses stand for, or None if they are ordinary URLs."""
    if len(urls) == 1 and isinstance(urls[0], str) and urls[0].startswith(_SCHEME):
        return unquote(urls[0].removeprefix(_SCHEME), errors="surrogateescape")
    return None


def _check_contents(path: str) -> None:
    try:
        names = sorted(name for name in os.listdir(path) if not name.startswith(".") and name != "lost+found")
    except (FileNotFoundError, PermissionError):
        return  # A program may be imported where it never connects, as in an image's build. A request reports these errors.
    except OSError as error:
        raise ValueError(f"the data directory {path} cannot be used: {error.strerror}") from None
    if names and not any(os.path.exists(os.path.join(path, marker)) for marker in _MARKERS):
        raise ValueError(
            f"{path} is not a data directory: it contains {', '.join(names[:3])} but no wheelsched database; "
            "give the worker's directory, or a new one"
        )


def _is_too_long(data_dir: str) -> bool:
    return len(os.fsencode(os.path.join(data_dir, SOCKET_FILE))) > _SOCKET_PATH_BYTES_MAX


@contextmanager
def socket_path(data_dir: str) -> Iterator[str]:
    """Yield a path of the node's socket that is short enough to bind or connect to during the block."""
    if not _is_too_long(data_dir):
        yield os.path.join(data_dir, SOCKET_FILE)
        return
    descriptor = os.open(data_dir, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{descriptor}/{SOCKET_FILE}"
    finally:
        os.close(descriptor)


def read_console_url(urls: Sequence[str]) -> str:
    """Return the URL at which a browser reaches a worker's own node, or an empty string if `urls` name none that has a console."""
    if (data_dir := data_dir_of(urls)) is not None:
        with suppress(OSError), open(os.path.join(data_dir, CONSOLE_URL_FILE), encoding="utf-8") as file:
            return file.read().strip()
    return ""


def describe_connect_error(data_dir: str, error: Exception) -> str:
    """Return why a connection to the node in `data_dir` has failed, with the remedy."""
    if isinstance(error, PermissionError):
        return f"this user may not use the node in {data_dir}; run this program as the same user as the worker"
    if not isinstance(error, FileNotFoundError | ConnectionRefusedError):
        return f"cannot connect to the node in {data_dir}: {getattr(error, 'strerror', None) or 'timed out'}"
    if not os.path.isdir(data_dir):
        return f"the data directory {data_dir} does not exist; check the path, or start a worker with this --data-dir"
    return f"no worker's node is running in {data_dir}; start a worker with this --data-dir"
