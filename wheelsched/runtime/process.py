"""What a process asks of the system that runs it, and tells it."""

from __future__ import annotations

import os
import resource
import socket
import sys
from contextlib import suppress
from typing import Final

# macOS calls its hard limit infinite and may refuse more than this (OPEN_MAX). Its soft one is 256.
_OPEN_FILES_OF_MACOS: Final = 10_240


def allow_open_files() -> int:
    """Raise the limit on open files as far as the system lets this process; how many that are."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, max(soft, _OPEN_FILES_OF_MACOS)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return sys.maxsize if wanted == resource.RLIM_INFINITY else wanted
    return soft


def notify_systemd(*lines: str) -> bool:
    """One message of sd_notify(3); whether it was taken. Never waits, and does nothing where systemd did not start the process."""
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
