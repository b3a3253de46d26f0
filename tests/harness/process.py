"""Runs a node as a real process that a test can kill, and simulates a power cut by truncating its write-ahead log (WAL).

Nodes are forked from a process that has already imported everything (`forkserver`), so that they start quickly.

A killed process loses nothing that it has written to the kernel, but a power cut loses whatever no fsync has covered. A test cannot tell
from outside how much that is, because the WAL keeps growing while a response is on its way. So a node with `notes` measures its WAL files
just before each fsync (`FaultHooks.on_sync`). It appends those lengths to the notes file after the fsync, but before it writes the store's
own sync marker, and therefore before it sends any response.

After a kill, no acknowledgement depends on any byte beyond the last noted length, and `cut_wal` truncates the file at a random point in
that range. Everything that was acknowledged must survive this. The sync marker (`store/wal_sync_marker.py`) does not affect the result,
because it never claims more than the notes do.
"""

from __future__ import annotations

import ctypes
import functools
import json
import multiprocessing
import multiprocessing.forkserver
import os
import random
import re
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import chdir, contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from wheelsched.core.settings import StoreSettings
from wheelsched.store.data_directory import DB_NAME
from wheelsched.store.rocks import RocksStore
from wheelsched.store.wal_sync_marker import WalSyncMarker

START_S_MAX: Final = 60.0
_PR_SET_PDEATHSIG: Final = 1

_processes = multiprocessing.get_context("forkserver")


class NodeFailed(RuntimeError):
    """A node exited unexpectedly, or did not respond or exit in time."""


def size(name: str, default: int) -> int:
    """Return the count in the environment variable `name`, or `default` if it is not set."""
    return int(os.environ.get(name) or default)


def share(count: int) -> int:
    """Return how many of `count` seeds or examples to run: a third, or all if `WHEELSCHED_TEST_ALL` is set, as in `make release-check`."""
    return count if os.environ.get("WHEELSCHED_TEST_ALL") else -(-count // 3)


# Matches tracebacks, audit repairs, errors in either log format, and leaked tokens or signing secrets.
_FAULT: Final = re.compile(r'Traceback|audit_repair|"level": ?"(error|critical)"|\[(error|critical) *\]|(wst|whsec)_[\w+/-]{20}')


@functools.cache
def start_fork_server() -> None:
    """Start the process that nodes are forked from, unless it is running. It does the imports once, which are most of a node's start."""
    _processes.set_forkserver_preload(["tests.harness.preloaded"])
    with without_main(), chdir(Path(__file__).parents[2]):  # From elsewhere, it would not find that module, and would ignore the error.
        multiprocessing.forkserver.ensure_running()


class NodeProcess:
    """A node's process, which runs `wheelsched dev` by default and can be restarted. `log_path` collects the stderr of all its runs."""

    def __init__(
        self,
        data_dir: Path,
        *,
        settings: Mapping[str, object] | None = None,
        environment: Mapping[str, str] | None = None,
        arguments: Sequence[str] = (),
        command: Sequence[str] = (),
        notes: Path | None = None,
        sync_delay_s: float = 0.0,
        slow_disk: Path | None = None,
    ) -> None:
        """`settings` has dotted keys, as in the configuration reference. `command` replaces `dev` on a free port.

        `notes` is the file that records the synced lengths of the WAL files. With it, `sync_delay_s` lengthens each fsync, so that a kill
        finds more unsynced data. Without `notes`, `slow_disk` can name a file that holds each fsync's extra delay in milliseconds.
        """
        self.data_dir = data_dir
        self.settings = dict(settings or {})
        self.environment = dict(environment or {})
        self.command = tuple(command) or ("dev", "--data-dir", str(data_dir), "--port", "0")
        self.arguments = tuple(arguments)
        self.notes = notes
        self.sync_delay_s = sync_delay_s
        self.slow_disk = slow_disk
        self.log_path = data_dir.with_name(data_dir.name + ".log")
        self.out_path = data_dir.with_name(data_dir.name + ".out")
        self.release: Path | None = None  # the source tree of an earlier release to run instead, see `releases.py`
        self.namespace = ""  # the network namespace to run in, see `hosts.py`
        # Linux may share the cores equally among sessions, and apply the priorities of threads only within each ("autogroups").
        self.has_own_session = True
        self.group_id: int | None = None  # the Unix group to run as, which needs root
        self._process: Any = None
        self.url = ""

    def spawn(self) -> None:
        """Start the process without waiting for it. Call `wait_ready` next."""
        assert self._process is None, "it runs"
        start_fork_server()
        self.out_path.write_bytes(b"")
        settings = {"logging.format": "json", **self.settings}
        environment = {"WHEELSCHED_" + name.upper().replace(".", "__"): str(value) for name, value in settings.items()} | self.environment
        arguments = [*self.command, "--json", *self.arguments]
        files = (str(self.out_path), str(self.log_path))
        watched = None if self.notes is None else (self.notes, self.sync_delay_s)
        given = (arguments, environment, files, watched, self.slow_disk, self.release, self.namespace, self.has_own_session)
        self._process = _processes.Process(target=_be_node, args=(*given, self.group_id), daemon=True)
        with without_main():
            self._process.start()

    def wait_ready(self, timeout_s: float = START_S_MAX) -> str:
        """Wait until the node listens, and return its URL."""
        give_up = time.monotonic() + timeout_s
        while not (out := self.out_path.read_text()).endswith("\n"):
            if not self._process.is_alive():
                raise NodeFailed(f"the node ended with code {self.exit_code()} while it started:\n{self.log_tail()}")
            if time.monotonic() > give_up:
                raise NodeFailed(f"the node did not listen within {timeout_s:g} s:\n{self.log_tail()}")
            time.sleep(0.005)
        self.url = str(json.loads(out)["url"])
        return self.url

    def start(self, timeout_s: float = START_S_MAX) -> str:
        """Start the node, and return its URL once it listens."""
        self.spawn()
        return self.wait_ready(timeout_s)

    @property
    def is_alive(self) -> bool:
        return self._process is not None and self._process.is_alive()

    @property
    def has_ended(self) -> bool:
        """Whether the process has exited by itself, without `kill` or `terminate`."""
        return self._process is not None and not self._process.is_alive()

    @property
    def pid(self) -> int:
        return int(self._process.pid)

    def signal(self, number: signal.Signals) -> None:
        os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit. Do nothing if it is not running."""
        if self._process is not None:
            self._process.kill()
            self._process.join()
            self._process = None

    def terminate(self, timeout_s: float = 20.0) -> tuple[int, float]:
        """Send SIGTERM, and return the exit code and the seconds that the process took to exit."""
        began = time.monotonic()
        self._process.terminate()
        self._process.join(timeout_s)
        took_s = time.monotonic() - began
        if self._process.is_alive():
            self.kill()
            raise NodeFailed(f"the node did not end within {timeout_s:g} s of SIGTERM:\n{self.log_tail()}")
        return self.exit_code(), took_s

    def exit_code(self, timeout_s: float = 20.0) -> int:
        """Wait for the process to exit, and return its exit code. A negative code is the number of the signal that killed it."""
        self._process.join(timeout_s)
        code = self._process.exitcode
        if code is None:
            raise NodeFailed(f"the node has not ended within {timeout_s:g} s")
        self._process = None
        return int(code)

    def log(self) -> str:
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def log_tail(self, lines: int = 20) -> str:
        return "\n".join(self.log().splitlines()[-lines:])

    def log_faults(self) -> list[str]:
        """Return the log lines that a node should never write: tracebacks, errors, audit repairs and secrets."""
        return [line for line in self.log().splitlines() if _FAULT.search(line)]


@contextmanager
def without_main() -> Iterator[None]:
    """Hide `__main__` during the block. Otherwise the forked process would import it again, even if it is pytest."""
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


MakeNode = Callable[..., NodeProcess]


def _be_node(
    arguments: list[str],
    environment: dict[str, str],
    files: tuple[str, str],
    watched: tuple[Path, float] | None,
    slow_disk: Path | None,
    release: Path | None,
    namespace: str,
    has_own_session: bool,
    group_id: int | None,
) -> None:
    """Run the node. This is the entry point of the forked process."""
    if group_id is not None:
        os.setgid(group_id)
    # Die with the parent process, which may be killed without a chance to clean up.
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if has_own_session:
        os.setsid()
    else:
        os.setpgid(0, 0)
    if namespace:
        from tests.harness.hosts import enter_namespace

        enter_namespace(namespace)
    for descriptor, path in zip((1, 2), files, strict=True):
        file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        os.dup2(file, descriptor)
        os.close(file)
    sys.stdout, sys.stderr = os.fdopen(1, "w", closefd=False), os.fdopen(2, "w", buffering=1, closefd=False)
    os.environ.update(environment)
    if release is not None:
        path = os.pathsep.join(filter(None, (str(release), environment.get("PYTHONPATH"))))
        # Without the safe path, the release would load its callback executor from the working directory, which is this checkout.
        variables = os.environ | {"PYTHONPATH": path, "PYTHONSAFEPATH": "1"}
        python = environment.get("RELEASE_PYTHON", sys.executable)
        os.execve(python, [python, "-m", "wheelsched.cli", *arguments], variables)
    from wheelsched.node import build

    exec(environment.get("FORKED_NODE_PATCH", ""), {})  # A forked node does not import `sitecustomize` again.
    if watched is not None:
        vars(build)["RocksStore"] = functools.partial(NotedStore, notes=watched[0], sync_delay_s=watched[1])
    elif slow_disk is not None:
        vars(build)["RocksStore"] = functools.partial(RocksStore, faults=_SlowDisk(slow_disk))
    from wheelsched.cli import main

    sys.argv = ["wheelsched", *arguments]
    main()


# Recording how much of the WAL has been synced.


class NotedStore(RocksStore):
    """A store that records, after each successful fsync, how long its WAL files were when that fsync began."""

    def __init__(self, data_dir: str | Path, settings: StoreSettings, *, notes: Path, sync_delay_s: float, **others: Any) -> None:
        note = _Notes(Path(data_dir) / DB_NAME, notes, sync_delay_s)
        super().__init__(data_dir, settings, faults=note, **others)
        # Write the note before the store's own marker, so that a kill between the two leaves the note.
        self._mark = _NotedMark(self._mark, note)  # type: ignore[assignment]


class _Notes:
    """`FaultHooks` that measure the WAL files before an fsync. `write_down` records the lengths after it."""

    def __init__(self, db_path: Path, notes: Path, sync_delay_s: float) -> None:
        self._db_path, self._sync_delay_s = db_path, sync_delay_s
        # A kill may have cut the last line short, so start a new line.
        self._file = os.open(notes, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        os.write(self._file, b"\n")
        self._seen: list[tuple[str, int]] = []

    def on_write(self) -> None:
        pass

    def on_sync(self) -> None:
        self._seen = wal_lengths(self._db_path)
        if self._sync_delay_s:
            time.sleep(self._sync_delay_s)

    def write_down(self) -> None:
        os.write(self._file, b"".join(b"%s %d\n" % (name.encode(), length) for name, length in self._seen))


class _SlowDisk:
    """`FaultHooks` that delay each fsync by the number of milliseconds in a file."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def on_write(self) -> None:
        pass

    def on_sync(self) -> None:
        with suppress(FileNotFoundError, ValueError):
            time.sleep(int(self._path.read_text()) / 1000)


class _NotedMark:
    def __init__(self, mark: WalSyncMarker, notes: _Notes) -> None:
        self._mark, self._notes = mark, notes

    def read(self) -> int:
        return self._mark.read()

    def write(self, sequence: int) -> None:
        self._notes.write_down()
        self._mark.write(sequence)

    def close(self) -> None:
        self._mark.close()


def wal_lengths(db_path: Path) -> list[tuple[str, int]]:
    """Return the name and size of each WAL file, oldest first."""
    found = []
    for path in sorted(db_path.glob("*.log")):
        with suppress(FileNotFoundError):  # RocksDB has just deleted it, after flushing its rows to a table
            found.append((path.name, path.stat().st_size))
    return found


def synced_lengths(notes: Path) -> dict[str, int]:
    """Return the greatest recorded length of each WAL file. RocksDB never reuses a file name."""
    lengths: dict[str, int] = {}
    for line in notes.read_text().splitlines():
        name, _, length = line.partition(" ")
        if length.isdigit():
            lengths[name] = max(lengths.get(name, 0), int(length))
    return lengths


def cut_wal(db_path: Path, notes: Path, rng: random.Random) -> tuple[int, int]:
    """Truncate each WAL file at a random point in its unsynced part. Return the numbers of unsynced bytes and of removed bytes.

    More than one file has an unsynced part only if RocksDB started a new one during the last fsync.
    """
    synced = synced_lengths(notes)
    unsynced = cut = 0
    for name, length in wal_lengths(db_path):
        kept = rng.randint(min(synced.get(name, 0), length), length)
        os.truncate(db_path / name, kept)
        unsynced += length - min(synced.get(name, 0), length)
        cut += length - kept
    return unsynced, cut
