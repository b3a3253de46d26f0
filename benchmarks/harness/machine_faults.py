"""Faults of a node's machine that work from outside the process, and so with any release."""

from __future__ import annotations

import asyncio
import math
import os
import shutil
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from benchmarks.harness.common import BenchmarkFailed
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.isolation import interfaces_up
from wheelsched.worker.host.system import children

SICK_NODE: Final = "n1"
# The firewall recognises the packets of the sick node, and of its callback process, by this Unix group.
_SICK_GROUP_ID: Final = 4242
_SLOW_FSYNC_SOURCE: Final = """
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void delay(void) {
    int ms;
    FILE *file = fopen(getenv("FSYNC_DELAY_FILE"), "r");
    if (!file) return;
    if (fscanf(file, "%d", &ms) == 1) usleep(ms * 1000);
    fclose(file);
}
int fsync(int fd) { delay(); return syscall(SYS_fsync, fd); }
int fdatasync(int fd) { delay(); return syscall(SYS_fdatasync, fd); }
"""


def prepare_faults(cluster: ClusterProcesses) -> None:
    """Set up the nodes for `MachineFaults`. Call this before they start."""
    library = str(cluster.folder / "slow_fsync.so")
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=_SLOW_FSYNC_SOURCE, text=True, check=True)
    for name, node in cluster.nodes.items():
        node.environment |= {"LD_PRELOAD": library, "FSYNC_DELAY_FILE": str(cluster.disk_file(name))}
    if os.geteuid() == 0:
        cluster.nodes[SICK_NODE].group_id = _SICK_GROUP_ID


class MachineFaults:
    """Each public method is a fault of `SICK_NODE`, and takes the fault's size. Cancel it before stopping the nodes."""

    def __init__(self, cluster: ClusterProcesses, callback_port: int) -> None:
        self._cluster = cluster
        self._node = cluster.nodes[SICK_NODE]
        self._callback_port = callback_port

    async def calm(self, _: int) -> None:
        """Nothing goes wrong."""

    async def crash(self, _: int) -> None:
        """One node is killed."""
        self._node.kill()

    async def slow_disk(self, delay_ms: int) -> None:
        """One node's fsyncs take SIZE ms."""
        self._cluster.disk_file(SICK_NODE).write_text(str(delay_ms))

    async def slow_disks(self, delay_ms: int) -> None:
        """All nodes' fsyncs take SIZE ms."""
        for name in self._cluster.names:
            self._cluster.disk_file(name).write_text(str(delay_ms))

    async def throttled(self, run_ms: int) -> None:
        """One node runs for SIZE ms in every 100, as under a container's CPU limit."""
        await _stop_repeatedly([self._node.pid], stop_s=(100 - run_ms) / 1000, run_s=run_ms / 1000)

    async def pauses(self, pause_ms: int) -> None:
        """One node stops for SIZE ms after every three seconds."""
        await _stop_repeatedly([self._node.pid], stop_s=pause_ms / 1000, run_s=3)

    async def frozen_sender(self, _: int) -> None:
        """One node's callback process hangs."""
        if not (senders := children(self._node.pid)):
            raise BenchmarkFailed(f"{SICK_NODE} has no callback process")
        await _stop_repeatedly(senders, stop_s=math.inf, run_s=0)

    async def packet_loss(self, percent: int) -> None:
        """One node loses SIZE percent of the packets that it sends."""
        await _drop_packets(f"numgen random mod 100 < {percent}")

    async def no_egress(self, _: int) -> None:
        """One node cannot reach the callback host, as when a zone's NAT gateway fails."""
        await _drop_packets(f"tcp dport {self._callback_port}")


async def _stop_repeatedly(pids: Sequence[int], *, stop_s: float, run_s: float) -> None:
    while True:
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            await asyncio.sleep(stop_s)
        finally:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)
        await asyncio.sleep(run_s)


async def _drop_packets(match: str) -> None:
    """Drop the sick node's matching packets until cancelled. They are dropped on arrival, so that the sender gets no error."""
    if os.geteuid() or not shutil.which("nft") or interfaces_up() != ["lo"]:
        raise BenchmarkFailed("dropping packets needs root, nftables and a network namespace that has only loopback")
    _configure_firewall(f"""table inet machine_faults {{
        chain sent {{ type filter hook output priority 0; meta skgid {_SICK_GROUP_ID} meta mark set 1; }}
        chain received {{ type filter hook input priority 0; meta mark 1 {match} drop; }}
    }}""")
    try:
        await asyncio.Event().wait()
    finally:
        _configure_firewall("delete table inet machine_faults")


def _configure_firewall(commands: str) -> None:
    subprocess.run(["nft", "-f", "-"], input=commands + "\n", text=True, check=True)
