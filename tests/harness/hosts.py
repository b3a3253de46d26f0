"""Hosts in network namespaces of their own, each linked to every other by a cable that can drop packets silently.

A namespace lives as long as a process that waits on a pipe from the test, so none outlasts it. Every `ip` command runs inside one of
them, and the machine's own namespace is never changed. Needs root, and Debian's `iproute2` and `util-linux`.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import combinations, permutations
from subprocess import PIPE, STDOUT
from typing import Final, TypeVar

import pytest

T = TypeVar("T")

_CLONE_NEWNET: Final = 0x40000000
# No interface has this hardware address, so frames sent to it vanish without an error.
_NOWHERE: Final = "02:00:00:00:00:99"


def enter_namespace(path: str) -> None:
    """Move the calling thread into a network namespace. The threads, processes and sockets that it creates later belong to it too."""
    with open(path, "rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the namespace {path}")


class Hosts:
    """See `open_hosts`."""

    def __init__(self, pids: dict[str, int]) -> None:
        self._pids = pids
        self._dropped: set[tuple[str, str]] = set()
        # These addresses are reserved for documentation (RFC 5737).
        self.addresses = {name: f"192.0.2.{number}" for number, name in enumerate(pids, 1)}

    def command(self, host: str, *command: str) -> list[str]:
        """Return a command line that runs `command` on the host."""
        return ["nsenter", "--target", str(self._pids[host]), "--net", *command]

    def namespace(self, host: str) -> str:
        return f"/proc/{self._pids[host]}/ns/net"

    @contextmanager
    def inside(self, host: str) -> Iterator[None]:
        """Put the calling thread on the host while the block runs."""
        with open("/proc/thread-self/ns/net", "rb") as home:
            enter_namespace(self.namespace(host))
            try:
                yield
            finally:
                enter_namespace(f"/proc/self/fd/{home.fileno()}")

    def run(self, host: str, work: Callable[[], T]) -> T:
        """Call `work` on a thread of the host. The threads and sockets that it creates belong to the host too."""

        def enter() -> T:
            enter_namespace(self.namespace(host))
            return work()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(enter).result()

    def drop(self, source: str, target: str) -> None:
        """Drop every packet that `source` sends to `target`."""
        self._ip(source, f"neigh replace {self.addresses[target]} lladdr {_NOWHERE} dev to-{target} nud permanent")
        self._dropped.add((source, target))

    def restore(self) -> None:
        """Undo every `drop`."""
        while self._dropped:
            source, target = self._dropped.pop()
            self._ip(source, f"neigh del {self.addresses[target]} dev to-{target}")

    def _connect(self) -> None:
        for one, other in combinations(self._pids, 2):
            self._ip(one, f"link add to-{other} type veth peer name to-{one} netns {self._pids[other]}")
        for host in self._pids:
            self._ip(host, "link set lo up")
        for host, peer in permutations(self._pids, 2):
            self._ip(host, f"addr add {self.addresses[host]} peer {self.addresses[peer]} dev to-{peer}")
            self._ip(host, f"link set to-{peer} up")

    def _ip(self, host: str, arguments: str) -> None:
        subprocess.run(self.command(host, "ip", *arguments.split()), check=True, capture_output=True, text=True)


@contextmanager
def open_hosts(names: Sequence[str]) -> Iterator[Hosts]:
    """Create the hosts, or skip the test if this machine does not allow it."""
    if missing := [tool for tool in ("unshare", "nsenter", "ip") if shutil.which(tool) is None]:
        pytest.skip(f"network namespaces need {', '.join(missing)} (iproute2 and util-linux)")
    with ExitStack() as stack:
        pids = {}
        for name in names:
            command = ["unshare", "--net", "sh", "-c", "echo made; exec cat"]
            holder = stack.enter_context(subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, text=True))
            assert holder.stdout is not None
            if (said := holder.stdout.readline().strip()) != "made":
                pytest.skip(f"cannot create a network namespace: {said}")
            assert os.readlink(f"/proc/{holder.pid}/ns/net") != os.readlink("/proc/self/ns/net")
            pids[name] = holder.pid
        hosts = Hosts(pids)
        try:
            hosts._connect()
        except subprocess.CalledProcessError as error:
            pytest.skip(f"cannot link network namespaces: {error.stderr.strip()}")
        yield hosts
