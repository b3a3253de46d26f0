"""Keeps a node running in a worker's data directory. `cli/processes/own_node.py` is that node's process.

Every worker on the directory watches the node's lock, and starts a node as its child when the lock is free. If two do so at once, the
child that does not get the lock exits. A node ends with the worker that started it, and another worker then starts the next.
A worker kills its own child if that hangs. It also holds a lock of its own, which makes a stand-in (`client/stand_in.py`) leave.
"""

from __future__ import annotations

import os
import secrets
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

from wheelsched.client import stand_in
from wheelsched.client.node_socket import is_listening, is_silent
from wheelsched.core.data_dir_locks import has_node, is_worker, worker_pid_by_dir
from wheelsched.core.data_dirs import (
    DATA_DIR_VARIABLE,
    LOCK_FILE,
    NODE_MODULE,
    NODE_STOP_S,
    NODE_STOP_SIGNAL,
    PRIVATE_FOLDER,
    STAND_IN,
    TOKEN_FILE,
    WORKERS_FILE,
    data_dir_of,
    read_console_url,
)
from wheelsched.core.disk_support import describe_missing_rocksdict, has_rocksdict
from wheelsched.core.platforms import sync_directory
from wheelsched.worker.host import system
from wheelsched.worker.options import UsageError

log = structlog.get_logger("wheelsched.worker")

_POLL_S: Final = 0.25
_QUICK_POLL_S: Final = 0.02
_RESTART_DELAY_S_MAX: Final = 10.0
# A node is killed after 30 s of silence, as under systemd. Probes are counted, so that a suspension of the machine is not blamed on it.
_PROBE_S: Final = 5.0
_FAILED_PROBES_MAX: Final = 6
_PROBES_PER_WARNING: Final = 3
# A starting node that uses less of a core than this is stuck. One that only watches its parent uses about a tenth of that.
_BUSY_SHARE_MIN: Final = 0.01
_STAND_IN_LINES_MAX: Final = 100

# The real paths of the directories that this process's apps name. The worker command needs them before the import has finished.
app_data_dirs: Final[set[str]] = set()


@contextmanager
def running_own_node(urls: Sequence[str], *, log_level: str | None = None, log_format: str = "text") -> Iterator[None]:
    """If `urls` stand for a data directory, keep a node running there during the block. Raise `UsageError` if none can start.

    An inner block for the same directory does nothing.
    """
    if (data_dir := data_dir_of(urls)) is None or is_worker(data_dir):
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
    real_path = os.path.realpath(data_dir)
    worker_pid_by_dir[real_path] = os.getpid()
    try:
        supervisor.start()
        yield
    finally:
        try:
            supervisor.stop()
        finally:
            del worker_pid_by_dir[real_path]


def note_app_address(urls: Sequence[str]) -> None:
    """Remember the data directory of a new `App`, if it has one."""
    if (data_dir := data_dir_of(urls)) is not None:
        app_data_dirs.add(os.path.realpath(data_dir))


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
        self._command = [sys.executable, "-P", "-m", NODE_MODULE, data_dir, str(os.getpid()), *arguments]
        # A service manager's notifications are the worker's.
        self._environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
        self._stopping = threading.Event()
        self._probed_at_s = time.monotonic()
        self._failed_probe_count = self._probe_count_without_node = 0
        self._cpu_time_s = 0.0
        self._thread = threading.Thread(target=self._watch, name="wheelsched node watch", daemon=True)
        owner = Path(data_dir, LOCK_FILE).read_text(encoding="ascii").strip()
        self._pid = int(owner) if owner.isdecimal() and has_node(data_dir) and int(owner) in system.children(os.getpid()) else None
        self._workers_file = os.open(os.path.join(data_dir, WORKERS_FILE), os.O_RDWR | os.O_CREAT, 0o600)
        os.lseek(self._workers_file, secrets.randbits(31), os.SEEK_SET)  # Each worker locks another byte. Pids repeat across containers.

    def start(self) -> None:
        """Wait until a node is listening, and then watch it on a thread. The wait has no limit, because recovering a large log has none."""
        self._announce()
        while not self._is_node_up():
            if (code := self._take_exit_code()) and self._failed_probe_count < _FAILED_PROBES_MAX:
                raise UsageError(f"the node in {self._data_dir} could not start: it {system.describe_exit(code)}; see the log above")
            self._start_if_needed()
            self._probe_if_due()
            time.sleep(_QUICK_POLL_S)
        for line in stand_in.take_log_lines(self._data_dir)[-_STAND_IN_LINES_MAX:]:
            log.warning("stand_in_logged", data_dir=self._data_dir, line=line)
        self._thread.start()

    def stop(self) -> None:
        """Stop the node if it is this worker's child, and wait for it to exit."""
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join()
        os.close(self._workers_file)  # The node then sees whether any worker is left.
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
                self._announce()
                if (code := self._take_exit_code()) is None:
                    self._start_if_needed()
                    self._probe_if_due()
                    if delay_s > _POLL_S and is_listening(self._data_dir):
                        delay_s = _POLL_S
                    continue
                if code == 0:
                    continue
                log.warning("node_ended", data_dir=self._data_dir, how=system.describe_exit(code), restart_in_s=delay_s)
            except OSError as error:
                log.error("node_not_started", data_dir=self._data_dir, error=str(error), restart_in_s=delay_s)
            self._stopping.wait(delay_s - _POLL_S)
            delay_s = min(2 * delay_s, _RESTART_DELAY_S_MAX)

    def _announce(self) -> None:
        """Take this worker's lock. That is repeated, because it is lost if a handler opens and closes the file, as an archiver would."""
        os.lockf(self._workers_file, os.F_LOCK, 1)

    def _is_node_up(self) -> bool:
        """Return whether a worker's node is listening. A stand-in does not count."""
        return is_listening(self._data_dir) and STAND_IN not in Path(self._data_dir, LOCK_FILE).read_text(encoding="ascii")

    def _probe_if_due(self) -> None:
        """Warn while there is no node, and kill the child if it has missed too many probes in a row."""
        if time.monotonic() < self._probed_at_s + _PROBE_S:
            return
        self._probed_at_s = time.monotonic()
        is_up = self._is_node_up()
        self._probe_count_without_node = 0 if is_up else self._probe_count_without_node + 1
        if not is_up and self._probe_count_without_node % _PROBES_PER_WARNING == 0:
            log.warning("waiting_for_node", data_dir=self._data_dir)
        if self._pid is None:
            return
        is_stuck_starting = not is_up and self._was_idle(self._pid)
        self._failed_probe_count = self._failed_probe_count + 1 if is_stuck_starting or is_silent(self._data_dir, _PROBE_S) else 0
        if self._failed_probe_count == _FAILED_PROBES_MAX:
            log.error("node_frozen", data_dir=self._data_dir, pid=self._pid, silent_s=_FAILED_PROBES_MAX * _PROBE_S)
            os.kill(self._pid, system.KILL_SIGNAL)

    def _was_idle(self, pid: int) -> bool:
        """Return whether the child has hardly used the CPU since the last call. One that recovers a large log does use it."""
        if (used_s := system.cpu_time_s(pid)) is None:
            return False
        earlier_s, self._cpu_time_s = self._cpu_time_s, used_s
        return used_s - earlier_s < _BUSY_SHARE_MIN * _PROBE_S

    def _start_if_needed(self) -> None:
        if self._pid is None and not has_node(self._data_dir):
            # In a session of its own, the node does not get the terminal's Ctrl-C, and serves the worker until that has finished.
            process = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, env=self._environment, start_new_session=True
            )
            self._pid, self._failed_probe_count, self._cpu_time_s = process.pid, 0, 0.0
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
