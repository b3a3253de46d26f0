"""Two mock name servers, which only the drill's own processes use. Every name in `DOMAIN` resolves to 127.0.0.1."""

from __future__ import annotations

import ctypes
import os
import socket
import socketserver
import struct
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tests.harness.isolation import interfaces_up

DOMAIN: Final = "drill.test"
ADDRESSES: Final = ("127.0.53.1", "127.0.53.2")

_CLONE_NEWNS: Final = 0x20000
_MS_BIND, _MS_REC, _MS_PRIVATE = 0x1000, 0x4000, 0x40000
_HEADER: Final = struct.Struct("!2s5H")
_FOUND, _NO_SUCH_NAME = 0x8580, 0x8583
_IPV4_QUESTION: Final = struct.pack("!HH", 1, 1)
# A pointer to the question's name, its type and class, a TTL of 0, and the address.
_LOOPBACK_RECORD: Final = b"\xc0\x0c" + _IPV4_QUESTION + struct.pack("!IH", 0, 4) + socket.inet_aton("127.0.0.1")
_SUFFIX: Final = b"".join(bytes([len(label)]) + label.encode() for label in DOMAIN.split(".")) + b"\0"


def use_own_name_servers() -> None:
    """Move this process into a private mount namespace whose resolver asks `ADDRESSES`. The machine's files do not change.

    Call it after `isolate_network`, and before any thread starts. Raise `OSError` if the system has no namespaces.
    """
    if interfaces_up() != ["lo"]:
        raise OSError("this process has no network namespace of its own")
    libc = ctypes.CDLL(None, use_errno=True)

    def check(result: int) -> None:
        if result:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    check(libc.unshare(_CLONE_NEWNS))
    check(libc.mount(None, b"/", None, ctypes.c_ulong(_MS_REC | _MS_PRIVATE), None))
    files = {
        "/etc/resolv.conf": "".join(f"nameserver {address}\n" for address in ADDRESSES),
        # Other sources, such as systemd-resolved, are reached through Unix sockets, and those cross network namespaces.
        "/etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
    }
    for path, text in files.items():
        with tempfile.NamedTemporaryFile(buffering=0) as own:
            own.write(text.encode())
            check(libc.mount(own.name.encode(), path.encode(), None, ctypes.c_ulong(_MS_BIND), None))


class NameServer(socketserver.UDPServer):
    """Drops every query while `is_silent`."""

    is_silent = False

    def finish_request(self, request: tuple[bytes, socket.socket], client_address: tuple[str, int]) -> None:
        if not self.is_silent:
            self.socket.sendto(_response_to(request[0]), client_address)


def _response_to(query: bytes) -> bytes:
    name_end = query.index(0, _HEADER.size) + 1
    name, kind = query[_HEADER.size : name_end], query[name_end : name_end + len(_IPV4_QUESTION)]
    is_known = name.lower().endswith(_SUFFIX)
    records = [_LOOPBACK_RECORD] if is_known and kind == _IPV4_QUESTION else []
    return b"".join((_HEADER.pack(query[:2], _FOUND if is_known else _NO_SUCH_NAME, 1, len(records), 0, 0), name, kind, *records))


@contextmanager
def running_name_server(address: str) -> Iterator[NameServer]:
    """Run a name server in a thread during the block."""
    with NameServer((address, 53), socketserver.BaseRequestHandler) as server:
        threading.Thread(target=server.serve_forever, name="name server", daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
