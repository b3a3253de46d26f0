"""The guard: a small process that stops a worker's commands if the worker dies, even by `kill -9`.

The worker tells it about each command over a socket, which closes when the worker is gone. The guard also holds each command's output pipe
open. Otherwise SIGPIPE would kill a command that prints during its cleanup, or a background process that outlives the worker.
"""

from __future__ import annotations

import os
import resource
import select
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from wheelsched.commands.sessions import POLL_S, sessions_writing_to, stop_sessions

# A message is a pid when a command has started, and its negative when it has ended. `_STARTING` carries the next command's pipe.
_MESSAGE: Final = struct.Struct("i")
_STARTING: Final = 0
_READ_BYTES: Final = 65_536
# The guard lets messages gather for this long, because waking up for each would slow a busy worker down.
_GATHER_S: Final = 0.01


class CommandGuard:
    """The worker's end of the guard. If the guard has been killed, the next message starts another."""

    def __init__(self) -> None:
        self._pids: set[int] = set()
        self._start()

    def on_starting(self, pipe: int) -> None:
        self._send(_STARTING, [pipe])

    def on_started(self, pid: int) -> None:
        self._pids.add(pid)
        with suppress(OSError):  # No guard can be started now. The next one is told.
            self._send(pid)

    def on_ended(self, pid: int) -> None:
        self._pids.discard(pid)
        with suppress(OSError):
            self._send(-pid)

    def close(self) -> None:
        """Let the guard go. It stays for as long as a background process has a command's output open."""
        self._socket.close()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(timeout=1)

    def _start(self) -> None:
        self._socket, theirs = socket.socketpair()
        with theirs:
            command, null = [sys.executable, "-P", "-m", __name__], subprocess.DEVNULL
            self._process = subprocess.Popen(command, stdin=theirs.fileno(), stdout=null, stderr=null, start_new_session=True)
        if not self._socket.recv(1):
            raise ChildProcessError(f"`{' '.join(command)}` exited with {self._process.wait()} instead of guarding the commands")
        for pid in self._pids:
            self._socket.sendall(_MESSAGE.pack(pid))

    def _send(self, message: int, pipes: Sequence[int] = ()) -> None:
        try:
            socket.send_fds(self._socket, [_MESSAGE.pack(message)], pipes)
        except ConnectionError:
            self.close()
            self._start()
            socket.send_fds(self._socket, [_MESSAGE.pack(message)], pipes)


class _HeldPipes:
    """The commands' output pipes. Each is closed when its last writer has gone."""

    def __init__(self) -> None:
        self.open: set[int] = set()
        self._poll = select.poll()

    def hold(self, pipe: int) -> None:
        self.open.add(pipe)
        self._poll.register(pipe, select.POLLHUP)

    def start_discarding(self) -> None:
        for pipe in self.open:
            self._poll.modify(pipe, select.POLLIN)

    def serve(self, timeout_ms: float | None) -> None:
        for pipe, events in self._poll.poll(timeout_ms):
            if events & select.POLLHUP:
                self._poll.unregister(pipe)
                self.open.remove(pipe)
                os.close(pipe)
            else:
                os.read(pipe, _READ_BYTES)


def _follow(worker: socket.socket, pipes: _HeldPipes) -> set[int]:
    """Read messages until the worker is gone, and return the sessions of the commands that were still running."""
    sessions: set[int] = set()
    starting: list[int] = []
    worker.setblocking(False)
    while True:
        try:
            data, received, _, _ = socket.recv_fds(worker, _MESSAGE.size, 1)
        except BlockingIOError:
            pipes.serve(0)
            select.select([worker], [], [])
            time.sleep(_GATHER_S)
            continue
        if not data:
            # The worker may have died between starting a command and sending its pid.
            return sessions.union(*map(sessions_writing_to, pipes.open.intersection(starting)))
        (message,), starting = _MESSAGE.unpack(data), received
        for pipe in received:
            pipes.hold(pipe)
        if message > 0:
            sessions.add(message)
        else:
            sessions.discard(-message)


def main() -> None:
    # A service manager may signal all of the worker's processes, and the worker can take hours to finish its commands.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    with suppress(ValueError, OSError):
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    worker, pipes = socket.socket(fileno=0), _HeldPipes()
    worker.sendall(b".")
    sessions = _follow(worker, pipes)
    pipes.start_discarding()
    for _ in stop_sessions(sessions):
        pipes.serve(POLL_S * 1000)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    while pipes.open:
        pipes.serve(None)


if __name__ == "__main__":
    main()
