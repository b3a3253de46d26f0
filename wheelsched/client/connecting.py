"""Opens a blocking TCP connection within one timeout, however many addresses the host's name has."""

from __future__ import annotations

import os
import selectors
import socket
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, cast

# If a name has several addresses, the next one is tried after this long, beside the earlier ones (RFC 8305).
NEXT_ADDRESS_S: Final = 0.25
_TIMEOUT_S_MIN: Final = 0.05


def connect(host: str, port: int, timeout_s: float) -> socket.socket:
    """Return a connected socket whose timeout is what remains of `timeout_s`, or raise OSError.

    `socket.create_connection` would give each address the whole timeout in turn.
    """
    candidates = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    until_s = time.monotonic() + timeout_s
    attempts: list[socket.socket] = []
    try:
        if len(candidates) == 1:
            family, kind, protocol, _, address = candidates[0]
            attempts.append(connected := socket.socket(family, kind, protocol))
            connected.settimeout(timeout_s)
            connected.connect(address)
        else:
            with selectors.DefaultSelector() as selector:
                connected = _race(candidates, timeout_s, selector, attempts)
        attempts.remove(connected)
    finally:
        for attempt in attempts:
            attempt.close()
    connected.settimeout(max(until_s - time.monotonic(), _TIMEOUT_S_MIN))
    return connected


def _race(candidates: Sequence[Any], left_s: float, selector: selectors.BaseSelector, attempts: list[socket.socket]) -> socket.socket:
    """Return the first socket that connects. Every socket is added to `attempts`, for the caller to close."""
    untried, failure = deque(candidates), OSError("the name has no address")
    while untried or selector.get_map():
        wait_s = min(NEXT_ADDRESS_S, left_s / len(untried)) if len(untried) > 1 else left_s
        if untried:
            family, kind, protocol, _, address = untried.popleft()
            try:
                attempts.append(attempt := socket.socket(family, kind, protocol))
                attempt.setblocking(False)
                with suppress(BlockingIOError):
                    attempt.connect(address)
            except OSError as error:
                failure = error
                continue
            selector.register(attempt, selectors.EVENT_WRITE)
        began_s = time.monotonic()
        ready = selector.select(wait_s)
        if not ready and not untried:
            raise TimeoutError
        left_s = max(left_s - (time.monotonic() - began_s), 0.0)
        for key, _ in ready:
            attempt = cast(socket.socket, selector.unregister(key.fileobj).fileobj)
            if not (code := attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                return attempt
            failure = OSError(code, os.strerror(code))
    raise failure
