"""The scenario of `wheelsched demo --cluster`: three nodes that start from one settings file, like `conf/cluster.yaml`.

Midway, the node that leads the most groups is killed. The others take over within a second or two, and clients and workers fail over by
themselves. A few seconds later the node restarts and catches up.
"""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Final

import yaml

from wheelsched.cli.demo.processes import (
    START_S,
    DemoNode,
    first_line,
    log_file,
    running_process,
    wait_for_workers,
    wait_ready,
    worker_process,
)
from wheelsched.cli.demo.report import Outage
from wheelsched.cli.demo.runner import Demo
from wheelsched.cli.demo.workload import LEASE_S, QUEUE
from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.client import Client
from wheelsched.core.errors import WheelschedError

NODES: Final = ("n1", "n2", "n3")
_BACK_AFTER_S: Final = 6.0
_POLL_S: Final = 0.02
_CALL_S: Final = 5.0


class ClusterDemo(Demo):
    """The demo scenario with three nodes and three workers."""

    def _start(self, stack: ExitStack) -> None:
        self._found(stack, node_addresses(NODES))
        self._start_workers(stack)

    def _write_settings(self, listed: list[dict[str, str]], **cluster: object) -> None:
        self._file = self.data / "cluster.yaml"
        document = {
            "cluster": {"name": "demo", "replication_factor": 3, "nodes": listed, **cluster},
            "node": {"data_dir": str(self.data / "{id}")},
            "executor": {"allow_networks": ["127.0.0.0/8"]},
        }
        self._file.write_text(yaml.safe_dump(document, sort_keys=False), encoding="utf-8")

    def _found(self, stack: ExitStack, listed: list[dict[str, str]], **cluster: object) -> None:
        """Start a new cluster of the listed nodes, with further `cluster` settings."""
        self._write_settings(listed, **cluster)
        # Start all nodes before waiting for any, because a new cluster's first start needs all of them.
        processes = {name: self._spawn(stack, name) for name in NODES}
        self._nodes = {name: self._wait_up(name, process) for name, process in processes.items()}
        urls = [node.url for node in self._nodes.values()]
        self.url = ",".join(urls)
        self.output.say(f"3 nodes from one file, {self._file}: {', '.join(urls)}")

    def _start_workers(self, stack: ExitStack) -> None:
        urls = [node.url for node in self._nodes.values()]
        self._remote().client.queues.put(QUEUE, lease_s=LEASE_S)
        for number in range(len(urls)):
            stack.enter_context(worker_process(self.url, self.data, number))
        wait_for_workers(urls, len(urls), self.data)
        self.output.say(f"{len(urls)} workers wait for jobs; this takes about {60 * self.pace:.0f} s")

    def _spawn(self, stack: ExitStack, name: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "wheelsched.cli", "serve", "-c", str(self._file), "--node", name, "--json"]
        log = stack.enter_context(log_file(self.data / f"{name}.log"))
        return stack.enter_context(running_process(command, subprocess.PIPE, log, {"WHEELSCHED_LOGGING__LEVEL": "warning"}))

    def _wait_up(self, name: str, process: subprocess.Popen[str]) -> DemoNode:
        log = self.data / f"{name}.log"
        node = DemoNode(process, first_line(process, log)["url"])
        wait_ready(node, log)
        return node

    def _outage(self, stack: ExitStack) -> Outage:
        led = {name: _led(node.url) for name, node in self._nodes.items()}
        victim = max(NODES, key=lambda name: len(led[name]))
        others = [name for name in NODES if name != victim]
        group_count = sum(len(groups) for groups in led.values())
        node = self._nodes[victim]
        node.process.send_signal(signal.SIGKILL)
        killed_s = time.time()
        node.process.wait()
        self.output.say(f"kill -9 of {victim} (process {node.process.pid}), which led {len(led[victim])} of {group_count} groups")
        while len({group for name in others for group in _led(self._nodes[name].url)}) < group_count:
            if time.time() > killed_s + START_S:
                raise CommandFailed(f"the groups of {victim} have no leader {START_S:g} s after its end; the logs are in {self.data}")
            time.sleep(_POLL_S)
        ready_s = time.time()
        self.output.say(f"the others lead them after {ready_s - killed_s:.1f} s")
        self._watch(until_s=killed_s + _BACK_AFTER_S)
        restarted_s = time.time()
        self._nodes[victim] = self._wait_up(victim, self._spawn(stack, victim))
        back_s = time.time()
        self.output.say(f"{victim} is back, ready {back_s - restarted_s:.1f} s after its restart")
        return Outage(killed_s, restarted_s, ready_s, victim, len(led[victim]), back_s)


def _led(url: str) -> list[int]:
    """Return the groups that a node says it leads, or an empty list if it does not respond."""
    try:
        with Client(url, timeout_s=_CALL_S, retries=0) as client:
            return list(client.status()["led"])
    except WheelschedError:
        return []


def node_addresses(names: Sequence[str]) -> list[dict[str, str]]:
    """Return an entry of `cluster.nodes` for each name, with loopback addresses whose ports are currently free."""
    sockets = [socket.socket() for _ in range(2 * len(names))]
    try:
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        addresses = (f"127.0.0.1:{one.getsockname()[1]}" for one in sockets)
        return [{"id": name, "http": next(addresses), "peer": next(addresses)} for name in names]
    finally:
        for one in sockets:
            one.close()
