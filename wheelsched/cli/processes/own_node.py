"""The node that `worker/own_node.py` starts for a worker, with the arguments DATA_DIR PARENT_PID LOG_LEVEL LOG_FORMAT.

It is an ordinary single node with small caches. It also listens on the directory's socket, and stops only with its worker.
With `stand-in` for the log level, it is the node that `client/stand_in.py` starts for any other program.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from wheelsched.cli.shared.errors import USAGE, CommandFailed, run_and_report
from wheelsched.cli.shared.output import Output
from wheelsched.core.data_dir_locks import has_worker
from wheelsched.core.data_dirs import (
    CONSOLE_URL_FILE,
    DATABASE_FOLDER,
    LOCK_FILE,
    NODE_STOP_S,
    NODE_STOP_SIGNAL,
    SETTINGS_FILE,
    STAND_IN,
    TOKEN_FILE,
    socket_path,
)
from wheelsched.core.platforms import lock_nowait
from wheelsched.core.private_files import private_umask
from wheelsched.core.recorded_settings import DirectoryFingerprint, RecordedSettings, delete_recorded_settings, read_recorded_settings
from wheelsched.core.settings import Settings
from wheelsched.core.tokens import new_token
from wheelsched.model.formats import offered_format
from wheelsched.runtime.cache_sizes import SMALLEST_SIZES
from wheelsched.runtime.config import Value, load_settings
from wheelsched.runtime.config_keys import ENVIRONMENT_PREFIX, SECTIONS

_POLL_S: Final = 0.1
# Other programs hold the lock for an instant when they test it.
_LOCK_TRIES: Final = 50
_SETTING_PREFIXES: Final = tuple(f"{ENVIRONMENT_PREFIX}{section.upper()}_" for section in SECTIONS)


def main(data_dir: str, parent_pid: str, log_level: str, log_format: str) -> int:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)  # Child processes would inherit `SIG_IGN`.
    directory, is_stand_in = Path(data_dir), log_level == STAND_IN
    if is_stand_in:  # `posix_spawn` cannot do these in every build of Python.
        os.setsid()
        _close_inherited_descriptors()
    if (is_stand_in and has_worker(data_dir)) or not _take_lock(directory / LOCK_FILE, is_stand_in):
        return 0
    fixed: dict[str, Value] = {"auth.mode": "token", "auth.admin_token_file": str(directory / TOKEN_FILE)}
    if is_stand_in:
        if (recorded := read_recorded_settings(data_dir)) is None:
            return 0
        _adopt_settings(recorded)
        log_level = "warning"
        fixed |= {"cluster.format_max": recorded.format, "http.host": "127.0.0.1", "http.port": 0}
    threading.Thread(target=_follow_parent, args=(int(parent_pid), data_dir, is_stand_in), name="parent", daemon=True).start()
    watched = (LOCK_FILE, DATABASE_FOLDER) if is_stand_in else (LOCK_FILE,)
    inode_by_path = {path: path.stat().st_ino for path in map(directory.joinpath, watched)}
    threading.Thread(target=_exit_if_moved, args=(inode_by_path,), name="directory", daemon=True).start()
    from wheelsched.cli.processes.preflight import check_no_data_left_out
    from wheelsched.cli.processes.serve import WorkerHooks, run_node

    _create_token(directory / TOKEN_FILE)
    port = _choose_port(directory / CONSOLE_URL_FILE)
    load = partial(
        load_own_settings,
        data_dir,
        more_defaults={"http.port": port, "logging.level": log_level, "logging.format": log_format},
        more_fixed=fixed,
    )
    settings = load()
    check_no_data_left_out(settings)
    hooks = WorkerHooks(
        caches=SMALLEST_SIZES,
        open_socket=lambda url: _bind_socket(directory) if is_stand_in else _record_and_bind(directory, settings, url),
        is_stand_in=is_stand_in,
        is_last_worker_stopping=lambda: not is_stand_in and os.getppid() == int(parent_pid) and not has_worker(data_dir),
    )
    return run_node(settings, load, Output(as_json=False), for_worker=hooks)


def load_own_settings(data_dir: str, *, more_defaults: dict[str, Value], more_fixed: dict[str, Value]) -> Settings:
    """Return the settings of a worker's node in `data_dir`. The environment overrides the defaults."""
    from wheelsched.cli.processes.serve import DEV_GROUP_COUNT

    if "{id}" in data_dir:
        raise CommandFailed(f"the data directory {data_dir} has {{id}} in its path; choose another", exit_code=USAGE)
    defaults: dict[str, Value] = {
        "cluster.group_count": DEV_GROUP_COUNT,
        "scheduler.canary_interval_s": 0,
        "store.block_cache_mib": SMALLEST_SIZES.block_cache_mib,
        "store.write_buffer_mib": SMALLEST_SIZES.write_buffer_mib,
    }
    fixed: dict[str, Value] = {"cluster.processes": 1, "node.data_dir": data_dir, "store.kind": "rocksdb"}
    return load_settings(overrides=fixed | more_fixed, defaults=lambda _: defaults | more_defaults)


def _close_inherited_descriptors() -> None:
    """Close what the parent has left open, such as a web server's port."""
    try:
        highest = max(map(int, os.listdir("/dev/fd")))
    except (OSError, ValueError):
        highest = os.sysconf("SC_OPEN_MAX")
    os.closerange(3, highest + 1)


def _adopt_settings(recorded: RecordedSettings) -> None:
    """Replace the settings that this process has inherited with those of the last worker's node."""
    for name in [name for name in os.environ if name.startswith(_SETTING_PREFIXES) or name == "NOTIFY_SOCKET"]:
        del os.environ[name]
    os.environ.update({name: os.fsdecode(value) for name, value in recorded.variables.items()})
    os.chdir("/")
    with suppress(OSError):  # A deployment may have deleted it.
        os.chdir(recorded.working_dir)


def _record_settings(directory: Path, settings: Settings) -> None:
    variables = {name: os.fsencode(value) for name, value in os.environ.items() if name.startswith(_SETTING_PREFIXES)}
    working_dir = b"/"
    with suppress(OSError):
        working_dir = os.getcwdb()
    try:
        identity = DirectoryFingerprint.read(str(directory))
    except OSError:  # The worker's node is of use without a stand-in.
        delete_recorded_settings(directory)
        return
    recorded = RecordedSettings(identity, variables, working_dir, offered_format(settings))
    _replace(directory / SETTINGS_FILE, msgspec.json.encode(recorded).decode())


def _exit_if_moved(inode_by_path: dict[Path, int]) -> None:
    """Exit once the directory has been moved or emptied. A clean stop would write files by their paths, perhaps into a restored one."""
    while True:
        time.sleep(_POLL_S)
        try:
            if any(path.stat().st_ino != inode for path, inode in inode_by_path.items()):
                os._exit(0)
        except FileNotFoundError:
            os._exit(0)
        except OSError:
            continue


def _follow_parent(pid: int, data_dir: str, is_stand_in: bool) -> None:
    """Stop this process when its parent has gone, and a stand-in also when a worker has come.

    A pipe from the parent would stay open in a handler's fork, and close at the worker's `exec`.
    """
    while os.getppid() == pid and not (is_stand_in and has_worker(data_dir)):
        time.sleep(_POLL_S)
    os.kill(os.getpid(), signal.Signals[NODE_STOP_SIGNAL])
    time.sleep(NODE_STOP_S)
    os._exit(1)


def _take_lock(file: Path, is_stand_in: bool) -> bool:
    """Lock `file` for the life of this process. Return False if another node holds it."""
    descriptor = os.open(file, os.O_RDWR)
    for _ in range(_LOCK_TRIES):
        with suppress(BlockingIOError):
            lock_nowait(descriptor)
            os.ftruncate(descriptor, 0)
            os.write(descriptor, f"{os.getpid()} {STAND_IN}\n".encode() if is_stand_in else f"{os.getpid()}\n".encode())
            return True
        time.sleep(0.01)
    return False


def _create_token(file: Path) -> None:
    if not file.exists():
        _replace(file, new_token())


def _replace(file: Path, line: str) -> None:
    """Write a file that no reader and no crash can find incomplete."""
    with open(new := file.with_suffix(".new"), "w", encoding="utf-8") as stream:
        print(line, file=stream, flush=True)
        os.fsync(stream.fileno())
    new.replace(file)


def _choose_port(url_file: Path) -> int:
    """Return the console's previous port if it is free, so that an open page survives a restart. Otherwise return 0, for any port."""
    with suppress(OSError, ValueError, OverflowError):
        port = int(url_file.read_text(encoding="utf-8").rpartition(":")[2])
        socket.create_server(("127.0.0.1", port)).close()
        return port
    return 0


def _record_and_bind(directory: Path, settings: Settings, url: str) -> socket.socket:
    """Record the console's address and the settings, and then bind the socket, which tells the workers that the node is up."""
    _replace(directory / CONSOLE_URL_FILE, url if settings.http.console else "")
    _record_settings(directory, settings)
    return _bind_socket(directory)


def _bind_socket(directory: Path) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    with socket_path(str(directory)) as path:
        Path(path).unlink(missing_ok=True)
        listener.bind(path)
    return listener


if __name__ == "__main__":
    with private_umask():
        sys.exit(run_and_report(lambda: main(*sys.argv[1:]), as_json=sys.argv[-1] == "json"))
