"""Connects to the Unix socket of a worker's own node."""

from __future__ import annotations

import socket
from contextlib import suppress

from wheelsched.core.data_dirs import socket_path
from wheelsched.core.platforms import IS_WINDOWS


def connect_to_data_dir(data_dir: str, timeout_s: float) -> socket.socket:
    """Return a connected socket, or raise OSError. It never waits, because the kernel accepts or rejects a local connection at once."""
    connected = socket.socket(socket.AF_UNIX)
    try:
        connected.settimeout(timeout_s)
        with socket_path(data_dir) as path:
            connected.connect(path)
    except BaseException:
        connected.close()
        raise
    return connected


def is_listening(data_dir: str) -> bool:
    """Return whether a worker's node accepts connections in `data_dir`."""
    if IS_WINDOWS:
        return False
    with suppress(OSError), connect_to_data_dir(data_dir, 0):
        return True
    return False


def is_silent(data_dir: str, timeout_s: float) -> bool:
    """Return whether a node has the socket open, but leaves a probe unanswered. One that is not listening yet is not silent."""
    try:
        with connect_to_data_dir(data_dir, timeout_s) as connected:
            connected.sendall(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            while connected.recv(4096):
                pass
    except OSError as error:  # With `BlockingIOError`, the queue of connections that it has not accepted is full.
        return isinstance(error, TimeoutError | BlockingIOError)
    return False
