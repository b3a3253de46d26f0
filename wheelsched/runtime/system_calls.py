"""Process-level system calls: raising the open-file limit and notifying systemd."""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress
from typing import Final

if sys.platform != "win32":
    import resource

# macOS reports an infinite hard limit, but may reject more than this (OPEN_MAX). Its default soft limit is 256.
_OPEN_FILES_OF_MACOS: Final = 10_240


def allow_open_files() -> int:
    """Raise this process's limit on open files as far as the system allows, and return the resulting limit."""
    if sys.platform == "win32":
        return 2**24  # the fixed limit on a process's handles
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, max(soft, _OPEN_FILES_OF_MACOS)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return sys.maxsize if wanted == resource.RLIM_INFINITY else wanted
    return soft


def notify_systemd(*lines: str) -> bool:
    """Send one sd_notify(3) message without blocking. Return False if that fails, or if systemd did not start the process."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return False
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            sender.sendto("\n".join(lines).encode(), "\0" + address[1:] if address.startswith("@") else address)
    except OSError:
        return False
    return True
