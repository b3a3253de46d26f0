"""Keeps a node running in a worker's data directory. `cli/processes/own_node.py` is that node's process.

Every worker on the directory watches the node's lock, and starts a node as its child when the lock is free. If two do so at once, the
child that does not get the lock exits. A node ends with the worker that started it, and another worker then starts the next.
A worker kills its own child if that hangs.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import structlog

from wheelsched.client.node_socket import is_listening, is_silent
from wheelsched.core.data_dirs import (
    DATA_DIR_VARIABLE,
    EXIT_NOT_NEEDED,
    LOCK_FILE,
    NODE_STOP_S,
    NODE_STOP_SIGNAL,
    PRIVATE_FOLDER,
    TOKEN_FILE,
    data_dir_of,
    read_console_url,
)
from wheelsched.core.disk_support import describe_missing_rocksdict, has_rocksdict
from wheelsched.core.platforms import lock_nowait, sync_directory
from wheelsched.worker.host import system
from wheelsched.worker.options import UsageError

log = structlog.get_logger("wheelsched.worker")

_POLL_S: Final = 0.25
_QUICK_POLL_S: Final = 0.02
_RESTART_DELAY_S_MAX: Final = 10.0
_SLOW_START_S: Final = 15.0
# A node is killed after 30 s of silence, as under systemd. Probes are counted, so that a suspension of the machine is not blamed on it.
_PROBE_S: Final = 5.0
_FAILED_PROBES_MAX: Final = 6

_supervised: Final[set[str]] = set()


@contextmanager
def running_own_node(urls: Sequence[str], *, log_level: str | None = None, log_format: str = "text") -> Iterator[None]:
    """If `urls` stand for a data directory, keep a node running there during the block. Raise `UsageError` if none can start.

    An inner block for the same directory does nothing.
    """
    if (data_dir := data_dir_of(urls)) is None or data_dir in _supervised:
        yield
        return
    if find_spec("wheelsched.cli") is None:
        raise UsageError(
            "a worker with a data directory runs a node, which wheelsched-sdk lacks; leave out --data-dir and WHEELSCHED_DATA_DIR, and "
            "run `wheelsched dev` separately, or use the full package in an environment with Python 3.14 (see docs/start/installing.md)"
        )
    if not has_rocksdict():
        raise UsageError(
            f"{describe_missing_rocksdict(['dev', '--data-dir', data_dir])}. That runs a separate node, so then give this worker and "
            "its application no data directory"
        )
    _prepare(Path(data_dir))
    # The node's routine messages would bury the worker's.
    supervisor = _NodeSupervisor(data_dir, [log_level if log_level in ("debug", "error") else "warning", log_format])
    _supervised.add(data_dir)
    try:
        supervisor.start()
        yield
    finally:
        _supervised.discard(data_dir)
        supervisor.stop()


def describe_own_node(urls: Sequence[str]) -> list[str]:
    """Return the lines that tell a person how to reach the running node, or none if `urls` are ordinary ones."""
    if (data_dir := data_dir_of(urls)) is None:
        return []
    lines = [f"data in {data_dir}; give other programs {DATA_DIR_VARIABLE}={shlex.quote(data_dir)}"]
    if url := read_console_url(urls):
        lines.append(f"console: {url}/ui/; log in with the token from `cat {shlex.quote(os.path.join(data_dir, TOKEN_FILE))}`")
    return lines


def _prepare(data_dir: Path) -> None:
    """Create the directory and its private folder, unless they exist. A missing parent is probably a typo or an unmounted volume."""
    folder = data_dir / PRIVATE_FOLDER
    try:
        with suppress(FileExistsError):
            data_dir.mkdir(mode=0o700)
            sync_directory(data_dir.parent)
        folder.mkdir(mode=0o700, exist_ok=True)
        if (owner := folder.lstat().st_uid) != os.geteuid():
            raise UsageError(f"the data directory {data_dir} belongs to the user with id {owner}; run the worker as that user")
        folder.chmod(0o700)  # A copy or a volume's driver may have widened the mode.
        (data_dir / LOCK_FILE).touch(mode=0o600)
    except FileNotFoundError:
        raise UsageError(f"cannot create the data directory {data_dir}, because {data_dir.parent} does not exist; check the path") from None
    except OSError as error:
        raise UsageError(f"the data directory {data_dir} cannot be used: {error.strerror}; this user must be able to write to it") from None


class _NodeSupervisor:
    """Starts a node whenever the directory has none. It tracks its child by pid, because a worker that restarts itself keeps only that."""

    def __init__(self, data_dir: str, arguments: Sequence[str]) -> None:
        self._data_dir = data_dir
        self._command = [sys.executable, "-P", "-m", "wheelsched.cli.processes.own_node", data_dir, str(os.getpid()), *arguments]
        # A service manager's notifications are the worker's.
        self._environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
        self._stopping = threading.Event()
        self._probed_at_s = time.monotonic()
        self._failed_probe_count = 0
        self._thread = threading.Thread(target=self._watch, name="wheelsched node watch", daemon=True)
        owner = Path(data_dir, LOCK_FILE).read_text(encoding="ascii").strip()
        self._pid = int(owner) if owner.isdecimal() and not self._is_lock_free() and int(owner) in system.children(os.getpid()) else None

    def start(self) -> None:
        """Wait until a node is listening, and then watch it on a thread. The wait has no limit, because recovering a large log has none."""
        warn_at_s = time.monotonic() + _SLOW_START_S
        while not is_listening(self._data_dir):
            if (code := self._take_exit_code()) is not None and code not in (0, EXIT_NOT_NEEDED):
                raise UsageError(f"the node in {self._data_dir} could not start: it {system.describe_exit(code)}; see the log above")
            self._start_if_needed()
            if time.monotonic() > warn_at_s:
                warn_at_s += _SLOW_START_S
                log.warning("waiting_for_node", data_dir=self._data_dir)
            time.sleep(_QUICK_POLL_S)
        self._thread.start()

    def stop(self) -> None:
        """Stop the node if it is this worker's child, and wait for it to exit."""
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join()
        for number in (signal.Signals[NODE_STOP_SIGNAL], system.KILL_SIGNAL):
            self._take_exit_code()
            if self._pid is not None:
                os.kill(self._pid, number)
            until_s = time.monotonic() + NODE_STOP_S
            while self._pid is not None and self._take_exit_code() is None and time.monotonic() < until_s:
                time.sleep(_QUICK_POLL_S)

    def _watch(self) -> None:
        delay_s = _POLL_S
        while not self._stopping.wait(_POLL_S):
            try:
                if (code := self._take_exit_code()) is None:
                    self._start_if_needed()
                    self._kill_if_frozen()
                    if delay_s > _POLL_S and is_listening(self._data_dir):
                        delay_s = _POLL_S
                    continue
                if code == EXIT_NOT_NEEDED:
                    continue
                log.warning("node_ended", data_dir=self._data_dir, how=system.describe_exit(code), restart_in_s=delay_s)
            except OSError as error:
                log.error("node_not_started", data_dir=self._data_dir, error=str(error), restart_in_s=delay_s)
            self._stopping.wait(delay_s - _POLL_S)
            delay_s = min(2 * delay_s, _RESTART_DELAY_S_MAX)

    def _kill_if_frozen(self) -> None:
        """Probe the child if that is due, and kill it if it has missed too many probes in a row."""
        if self._pid is None or time.monotonic() < self._probed_at_s + _PROBE_S:
            return
        self._probed_at_s = time.monotonic()
        self._failed_probe_count = self._failed_probe_count + 1 if is_silent(self._data_dir, _PROBE_S) else 0
        if self._failed_probe_count == _FAILED_PROBES_MAX:
            log.error("node_frozen", data_dir=self._data_dir, pid=self._pid, silent_s=_FAILED_PROBES_MAX * _PROBE_S)
            os.kill(self._pid, system.KILL_SIGNAL)

    def _start_if_needed(self) -> None:
        if self._pid is None and self._is_lock_free():
            # In a session of its own, the node does not get the terminal's Ctrl-C, and serves the worker until that has finished.
            process = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, env=self._environment, start_new_session=True
            )
            self._pid, self._failed_probe_count = process.pid, 0
            process.returncode = 0  # This keeps `subprocess` from collecting the exit code.

    def _take_exit_code(self) -> int | None:
        """If the child has ended, forget it and return its exit code. A negative code is the signal that killed it."""
        if self._pid is None:
            return None
        try:
            pid, status = os.waitpid(self._pid, os.WNOHANG)
        except ChildProcessError:  # The application has collected it.
            pid, status = self._pid, 0
        if not pid:
            return None
        self._pid = None
        return os.waitstatus_to_exitcode(status)

    def _is_lock_free(self) -> bool:
        import fcntl  # Windows lacks it.

        with open(os.path.join(self._data_dir, LOCK_FILE), "rb") as lock:
            try:
                lock_nowait(lock.fileno())
            except BlockingIOError:
                return False
            fcntl.flock(lock, fcntl.LOCK_UN)  # Closing is not enough if a handler has just forked.
            return True
