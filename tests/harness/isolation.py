"""Keeps tests, simulators and benchmarks from sending traffic off the machine.

The process moves into a network namespace whose only interface is loopback, and every thread and child process that it starts later
inherits that. pytest does this in `tests/conftest.py`, and the packages `tests.sim` and `benchmarks` do it when they are imported.
`python -m tests.harness.isolation COMMAND...` runs any other command in the same way.

`TESTS_USE_NETWORK=1` turns it off, for the checks of packages and images, and for a real object store in `TEST_STORE_URL`.
"""

from __future__ import annotations

import ctypes
import fcntl
import ipaddress
import os
import socket
import struct
import sys
from pathlib import Path
from typing import Any, Final

OPT_OUT: Final = "TESTS_USE_NETWORK"
# Tells child processes that they are isolated already, even on a test's own host that has more interfaces than loopback.
INHERITED: Final = "TESTS_ARE_ISOLATED"

_CLONE_NEWUSER, _CLONE_NEWNET = 0x10000000, 0x40000000
_SIOCGIFFLAGS, _SIOCSIFFLAGS, _IFF_UP = 0x8913, 0x8914, 0x1
_INTERFACE_REQUEST: Final = struct.Struct("16sH22x")
_is_hooked = False


def isolate_network(*, fresh: bool = False) -> None:
    """Confine this process to loopback. Call it before any thread starts, because only then may a user other than root do it.

    A process that is isolated already stays where it is, so that it can reach its parent's servers. With `fresh`, it gets a namespace of
    its own if it may create one.

    If the system has no network namespaces, exit in CI. Elsewhere, warn and fall back to an audit hook.
    """
    global _is_hooked
    if os.environ.get(OPT_OUT) == "1" or _is_hooked:
        return
    # A proxy could be reached through a Unix socket, and those cross network namespaces.
    for name in [name for name in os.environ if name.lower() in ("http_proxy", "https_proxy", "all_proxy")]:
        del os.environ[name]
    if not fresh and (INHERITED in os.environ or interfaces_up() == ["lo"]):
        return
    try:
        _enter_new_namespace()
    except OSError as error:
        if interfaces_up() != ["lo"]:
            if os.environ.get("CI"):
                sys.exit(f"error: CI must run in a network namespace, but none could be created: {error}")
            print(f"warning: no network namespace ({error}), so only Python's own sockets are kept on loopback", file=sys.stderr)
            sys.addaudithook(reject_other_machines)
            _is_hooked = True
            return
    os.environ[INHERITED] = "1"


def is_unguarded() -> bool:
    """Return whether isolation was wanted but is unavailable, so that child processes and uvloop could reach other machines."""
    return _is_hooked


def interfaces_up() -> list[str]:
    """Return the names of the network interfaces that are up. Outside Linux, return the names of all."""
    names = [name for _, name in socket.if_nameindex()]
    if sys.platform != "linux":
        return names
    with socket.socket() as control:
        responses = [fcntl.ioctl(control, _SIOCGIFFLAGS, _INTERFACE_REQUEST.pack(name.encode(), 0)) for name in names]
    return [name for name, response in zip(names, responses, strict=True) if _INTERFACE_REQUEST.unpack(response)[1] & _IFF_UP]


def _enter_new_namespace() -> None:
    if sys.platform != "linux":
        raise OSError(f"{sys.platform} has none")
    unshare = ctypes.CDLL(None, use_errno=True).unshare
    if unshare(_CLONE_NEWNET):
        # Without root, a user namespace gives the right to create one. The user's ids stay the same inside it.
        user, group = os.geteuid(), os.getegid()
        if unshare(_CLONE_NEWUSER | _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
    with socket.socket() as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, _INTERFACE_REQUEST.pack(b"lo", _IFF_UP))


def reject_other_machines(event: str, arguments: tuple[Any, ...]) -> None:
    """Raise `PermissionError` if the audit event would send a packet to an address outside loopback."""
    if event in ("socket.connect", "socket.sendto", "socket.sendmsg") and isinstance(arguments[1], tuple):
        host = arguments[1][0]
        try:
            address = ipaddress.ip_address(host)
        except ValueError:
            is_local = host in ("", "localhost")
        else:
            address = getattr(address, "ipv4_mapped", None) or address
            is_local = address.is_loopback or address.is_unspecified
        if not is_local:
            raise PermissionError(f"tests may send traffic only to loopback, not to {host}")


if __name__ == "__main__":
    isolate_network(fresh=True)
    os.execvp(sys.argv[1], sys.argv[1:])
