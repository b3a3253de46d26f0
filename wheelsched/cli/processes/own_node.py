"""The node that `worker/own_node.py` starts for a worker, with the arguments DATA_DIR WORKER_PID LOG_LEVEL LOG_FORMAT.

It is an ordinary single node with small caches. It also listens on the directory's socket, and stops only with its worker.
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

from wheelsched.cli.shared.errors import USAGE, CommandFailed, run_and_report
from wheelsched.cli.shared.output import Output
from wheelsched.core.data_dirs import CONSOLE_URL_FILE, EXIT_NOT_NEEDED, LOCK_FILE, NODE_STOP_S, NODE_STOP_SIGNAL, TOKEN_FILE, socket_path
from wheelsched.core.platforms import lock_nowait
from wheelsched.core.private_files import private_umask
from wheelsched.core.settings import Settings
from wheelsched.core.tokens import new_token
from wheelsched.runtime.cache_sizes import SMALLEST_SIZES
from wheelsched.runtime.config import Value, load_settings

_POLL_S: Final = 0.1
# Workers hold the lock for an instant when they test it.
_LOCK_TRIES: Final = 5


def main(data_dir: str, worker_pid: str, log_level: str, log_format: str) -> int:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)  # Child processes would inherit `SIG_IGN`.
    threading.Thread(target=_follow_worker, args=(int(worker_pid),), name="worker", daemon=True).start()
    directory = Path(data_dir)
    if not _take_lock(directory / LOCK_FILE):
        return EXIT_NOT_NEEDED
    from wheelsched.cli.processes.preflight import check_no_data_left_out
    from wheelsched.cli.processes.serve import WorkerHooks, run_node

    _create_token(directory / TOKEN_FILE)
    port = _choose_port(directory / CONSOLE_URL_FILE)
    load = partial(
        load_own_settings,
        data_dir,
        more_defaults={"http.port": port, "logging.level": log_level, "logging.format": log_format},
        more_fixed={"auth.mode": "token", "auth.admin_token_file": str(directory / TOKEN_FILE)},
    )
    settings = load()
    check_no_data_left_out(settings)
    hooks = WorkerHooks(caches=SMALLEST_SIZES, open_socket=partial(_open_socket, directory, settings))
    return run_node(settings, load, Output(as_json=False), for_worker=hooks)


def load_own_settings(data_dir: str, *, more_defaults: dict[str, Value], more_fixed: dict[str, Value]) -> Settings:
    """Return the settings of a worker's node in `data_dir`. The environment overrides the defaults."""
    from wheelsched.cli.processes.serve import DEV_GROUP_COUNT

    if "{id}" in data_dir:
        raise CommandFailed(f"the data directory {data_dir} has {{id}} in its path; choose another", exit_code=USAGE)
    defaults: dict[str, Value] = {
        "cluster.group_count": DEV_GROUP_COUNT,
        "http.connections_max": 2_000,
        "scheduler.canary_interval_s": 0,
        "store.block_cache_mib": SMALLEST_SIZES.block_cache_mib,
        "store.write_buffer_mib": SMALLEST_SIZES.write_buffer_mib,
    }
    fixed: dict[str, Value] = {"cluster.processes": 1, "node.data_dir": data_dir, "store.kind": "rocksdb"}
    return load_settings(overrides=fixed | more_fixed, defaults=lambda _: defaults | more_defaults)


def _follow_worker(pid: int) -> None:
    """Stop this process when the worker has gone. A pipe would stay open in a handler's fork, and close at the worker's `exec`."""
    while os.getppid() == pid:
        time.sleep(_POLL_S)
    os.kill(os.getpid(), signal.Signals[NODE_STOP_SIGNAL])
    time.sleep(NODE_STOP_S)
    os._exit(1)


def _take_lock(file: Path) -> bool:
    """Lock `file` for the life of this process. Return False if another node holds it."""
    descriptor = os.open(file, os.O_RDWR)
    for _ in range(_LOCK_TRIES):
        with suppress(BlockingIOError):
            lock_nowait(descriptor)
            os.ftruncate(descriptor, 0)
            os.write(descriptor, f"{os.getpid()}\n".encode())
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


def _open_socket(directory: Path, settings: Settings, url: str) -> socket.socket:
    """Record the console's address, and then bind the socket, which tells the workers that the node is up."""
    _replace(directory / CONSOLE_URL_FILE, url if settings.http.console else "")
    listener = socket.socket(socket.AF_UNIX)
    with socket_path(str(directory)) as path:
        Path(path).unlink(missing_ok=True)
        listener.bind(path)
    return listener


if __name__ == "__main__":
    with private_umask():
        sys.exit(run_and_report(lambda: main(*sys.argv[1:]), as_json=sys.argv[-1] == "json"))
