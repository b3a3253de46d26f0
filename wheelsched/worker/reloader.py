"""`--reload`: a supervisor that runs the worker in a child process, and restarts it when a Python file changes.

The supervisor does not import the application, so it survives a syntax error and starts the worker again after the next change. It polls,
which needs no dependency and also works on the volumes of a container.
"""

from __future__ import annotations

import importlib.util
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from types import FrameType
from typing import Final

import structlog

from wheelsched.core.platforms import available_signals
from wheelsched.worker.host import system
from wheelsched.worker.options import UsageError

log = structlog.get_logger("wheelsched.worker")

_VARIABLE: Final = "_WHEELSCHED_WORKER_SUPERVISOR"
_POLL_S: Final = 0.3
ENTRIES_MAX: Final = 50_000
_IGNORED_FOLDERS: Final = frozenset({"__pycache__", "node_modules", "site-packages"})


def attach_to_supervisor() -> bool:
    """Return True if a supervisor started this process. In that case, arrange to shut down if the supervisor is killed."""
    supervisor = os.environ.pop(_VARIABLE, None)
    if supervisor is None:
        return False
    threading.Thread(target=system.follow_supervisor, args=(supervisor, _POLL_S), name="wheelsched supervisor watch", daemon=True).start()
    return True


def folders_of(application: str | None) -> list[str]:
    """Return the folders to watch: the current one, the script's, and the top-level package of `application`."""
    folders = [os.getcwd()]
    if application is None:
        if getattr(sys.modules["__main__"], "__spec__", None) is None and sys.argv[0].endswith(".py"):
            folders.append(os.path.dirname(os.path.abspath(sys.argv[0])))
    else:
        with suppress(ImportError, ValueError):
            if spec := importlib.util.find_spec(application.partition(":")[0].partition(".")[0]):
                folders += spec.submodule_search_locations or ([os.path.dirname(spec.origin)] if spec.has_location and spec.origin else [])
    return list(dict.fromkeys(folders))


def supervise(folders: Sequence[str]) -> None:
    """Run this process's command line in a child until SIGTERM, SIGINT or SIGHUP, which is passed on to the child."""
    files = _scan(folders)
    child: subprocess.Popen[bytes] | None = None
    signals: list[int] = []

    def on_signal(number: int, _frame: FrameType | None) -> None:
        signals.append(number)
        if child is not None:
            child.terminate()

    before = {number: signal.signal(number, on_signal) for number in available_signals("SIGTERM", "SIGINT", "SIGHUP")}
    try:
        while not signals:
            # The child gets its own session. Otherwise Ctrl-C would reach it twice, which forces it to exit at once.
            child = system.start_supervised([sys.executable, *sys.orig_argv[1:]], _VARIABLE)
            if signals:
                child.terminate()
            restarting = has_exited = False
            while not signals and not restarting:
                time.sleep(_POLL_S)
                if not has_exited and not signals and child.poll() is not None:
                    has_exited = True
                    log.warning("worker_exited", exit_code=child.returncode, remedy="save a file to start it again")
                if restarting := _scan(folders) != files and not signals:
                    child.terminate()
            child.wait()
            if not signals:
                files, previous = _scan(folders), files
                _announce(sorted({path for path, _ in files.items() ^ previous.items()}))
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _announce(changed: Sequence[str]) -> None:
    log.info("worker_reloading", changed=changed[:5])
    for path in changed:
        # Python trusts cached bytecode if the source has the same size and was modified in the same second.
        with suppress(OSError):
            os.remove(importlib.util.cache_from_source(path))


def _scan(folders: Sequence[str]) -> dict[str, tuple[int, int]]:
    """Return the modification time and size of each Python file."""
    files = {}
    for count, entry in enumerate(entry for folder in folders for entry in _entries(folder)):
        if count == ENTRIES_MAX:
            raise UsageError(f"--reload found more than {ENTRIES_MAX} files in {', '.join(folders)}; run it in your project's folder")
        if entry.name.endswith(".py"):
            with suppress(OSError):  # an editor is replacing the file
                stat = entry.stat()
                files[entry.path] = (stat.st_mtime_ns, stat.st_size)
    return files


def _entries(folder: str) -> Iterator[os.DirEntry[str]]:
    try:
        entries = [entry for entry in os.scandir(folder) if not entry.name.startswith(".") and entry.name not in _IGNORED_FOLDERS]
    except OSError:
        return
    for entry in entries:
        yield entry
        if entry.is_dir(follow_symlinks=False) and not os.path.exists(os.path.join(entry.path, "pyvenv.cfg")):
            yield from _entries(entry.path)
